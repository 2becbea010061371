//! Workers: hosts that never vote, and have no rights beyond the VMs that are placed on them.

use godwit_proto::id::NodeId;

use super::{Refusal, State};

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
    use godwit_proto::cluster::{Command, NodeCommand};

    use crate::workload::{Size, Workload};

    #[test]
    fn the_last_node_that_can_vote_stays_while_there_are_workers() {
        let size = Size {
            nodes: 1,
            guests: 0,
            services: 0,
        };
        let mut workload = Workload::new(size, 1);
        let voter = workload.state.nodes().next().unwrap().id;
        assert!(!workload.state.has_workers());
        let mut report = Box::new(workload.node(1));
        report.id = report.id.for_worker();
        let worker = report.id;
        let join = NodeCommand::Join {
            report,
            lower_baseline: true,
        };
        workload.apply(Command::Node(join)).unwrap();
        assert!(workload.state.has_workers());
        let remove = |node| Command::Node(NodeCommand::Remove { node, force: true });
        let refusal = workload.apply(remove(voter)).unwrap_err();
        assert!(refusal.to_string().contains("can vote"), "{refusal}");
        workload.apply(remove(worker)).unwrap();
    }
}
