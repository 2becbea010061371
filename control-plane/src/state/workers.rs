//! Workers: hosts that never vote, and have no rights beyond the VMs that are placed on them.

use godwit_proto::cluster::Node;
use godwit_proto::id::{NodeId, PoolId};

use super::{Refusal, State};

/// Checks that a node does not replace or lift an operator's cordon or drain. The leader has screened a worker's entry, but
/// the operator's may have been ahead of it in the log.
pub(super) fn check_own_cordon(node: &Node) -> Result<(), Refusal> {
    let problem = match node.id.is_worker() {
        _ if node.may_change_own_cordon() => return Ok(()),
        true => "is a worker, and cannot change this cordon; use another node",
        false => "is already cordoned or draining, which outlasts a host shutdown",
    };
    Err(Refusal::invalid("node", problem))
}

impl State {
    /// Whether a worker is a member, or has been admitted.
    #[must_use]
    pub fn has_workers(&self) -> bool {
        let admitted = self.admitted().map(|machine| machine.id);
        self.nodes()
            .map(|node| node.id)
            .chain(admitted)
            .any(NodeId::is_worker)
    }

    /// The ready node that creates and erases the files of a shared pool. Any worker can claim to have the pool, so they come last.
    #[must_use]
    pub fn node_with_pool(&self, pool: PoolId) -> Option<NodeId> {
        self.nodes()
            .filter(|node| node.pools.contains(&pool) && self.holds_lease(node.id))
            .map(|node| node.id)
            .min_by_key(|id| id.is_worker())
    }

    /// Checks that the removal of a node would not leave only workers, none of which can lead.
    pub(super) fn check_voter_remains(&self, id: NodeId, force: bool) -> Result<(), Refusal> {
        let must_be_ready = !force && self.holds_lease(id);
        let mut others = self
            .nodes()
            .map(|node| node.id)
            .filter(|other| *other != id);
        let has_workers = others.clone().any(NodeId::is_worker);
        let remains =
            others.any(|other| !other.is_worker() && (!must_be_ready || self.holds_lease(other)));
        match id.is_worker() || !has_workers || remains {
            true => Ok(()),
            false => Err(Refusal::invalid(
                "node",
                "is the last available one that can vote; first add a node that is not a worker, or remove the workers",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::{BackupCommand, Command, CpuChoice, FailoverPolicy, Labels};
    use godwit_proto::id::{JobId, NodeId};

    use crate::scheduler::Purpose;
    use crate::state::JobPlace;
    use crate::state::tests::{commands, tasks};
    use crate::workload::Workload;

    #[test]
    fn the_last_node_that_can_vote_stays_while_there_are_workers() {
        let mut workload = Workload::of_nodes(1, 1);
        let voter = workload.state.nodes().next().unwrap().id;
        assert!(!workload.state.has_workers());
        let mut report = workload.node(1);
        report.id = report.id.for_worker();
        let worker = report.id;
        workload.apply(commands::join(report, true)).unwrap();
        assert!(workload.state.has_workers());
        let remove = |node| commands::remove(node, true);
        let refusal = workload.apply(remove(voter)).unwrap_err();
        assert!(refusal.to_string().contains("can vote"), "{refusal}");
        workload.apply(remove(worker)).unwrap();
    }

    #[test]
    fn a_worker_that_claims_a_shared_pool_does_not_roll_back_a_stopped_vm() {
        let mut workload = Workload::of_nodes(0, 1);
        let (worker, host) = (
            NodeId::from_bytes([0; 16]).for_worker(),
            NodeId::from_bytes([1; 16]),
        );
        for (number, node) in [(0, host), (1, worker)] {
            let mut report = workload.node(number);
            report.id = node;
            report.pools = workload.state.pools().map(|pool| pool.id).collect();
            workload.apply(commands::join(report, true)).unwrap();
            workload.apply(commands::grant_lease(node)).unwrap();
        }
        let mut new = workload.guest();
        new.template.networks.clear();
        (new.template.node_selector, new.template.cpu) = (Labels::none(), CpuChoice::Cluster);
        new.failover = FailoverPolicy::Never;
        let guest = new.id;
        workload.make(new);
        let job = JobId::from_bytes([1; 16]);
        let task = tasks::snapshot(guest, "before", false);
        for command in [
            BackupCommand::CreateJob(job, Box::new(task)),
            BackupCommand::BeginJob(job, host),
        ] {
            workload.apply(Command::Backup(command)).unwrap();
        }
        let finish = commands::finish_job(job, vec![1 << 30]);
        workload.apply(finish).unwrap();
        let state = &workload.state;
        state
            .check_fits(state.guest(guest).unwrap(), worker, Purpose::Start)
            .unwrap();
        let snapshot = state.snapshots_of(guest).next().unwrap().id;
        let rollback = tasks::rollback(guest, snapshot, false);
        assert_eq!(state.place_of_task(job, &rollback), JobPlace::On(host));
    }
}
