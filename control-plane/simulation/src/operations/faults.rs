//! The faults, and the budget within which no data may be lost:
//!
//! - At most two nodes are down at a time, and one dies for good.
//! - A node dies, or its pools go back in time, only if each of its volumes has a lasting in-sync replica on another node that is up.
//! - No node fails while an outdated file counts as in sync: only a connection to another replica can expose it (REP-15).
//! - One block rots in a run. Copies may inherit the damage until a scrub has found it.

use godwit_proto::cluster::{
    Command, ObjectRef, ReplicaChange, SyncState, Volume, VolumeReplica, WriterReport,
};
use godwit_proto::id::{NodeId, Timestamp};

use super::files::{Files, replication};
use super::setup::NODES;
use super::world::{Proposer, World};

const MAX_DOWN: usize = 2;

impl World {
    pub(super) fn cut_power(&mut self, node: NodeId, seconds: u64) -> Option<()> {
        let down = NODES.into_iter().filter(|node| !self.is_up(*node)).count();
        (self.is_up(node) && down < MAX_DOWN && self.outdated_replica().is_none()).then_some(())?;
        self.note(|| format!("{node} loses power for {seconds} s"));
        let now = self.now;
        let host = self.host(node);
        (host.outage, host.boots) = (Some((now, now.saturating_add(seconds))), host.boots + 1);
        host.processes.clear();
        host.attempts.clear();
        self.leader.take_if(|_| self.state.leader() == Some(node));
        Some(())
    }

    /// A new leader's clock is a month ahead for two rounds. Then it is corrected, and so is the cluster time (CLU-70).
    pub(super) fn jump_clock(&mut self) {
        self.note(|| "the leader's clock is ahead".into());
        (self.leader, self.clock_lead) = (None, 30 * 86_400);
        self.round();
        self.round();
        self.clock_lead = 0;
        let clock = Timestamp::from_millis(self.now * 1000);
        let correction = NODES
            .into_iter()
            .find_map(|node| self.state.time_correction(node, clock));
        let command = Command::Cluster(correction.expect("a node corrects the time"));
        self.commit(Proposer::Node, command).unwrap();
        assert_eq!(self.state.now(), clock);
    }

    pub(super) fn destroy(&mut self, node: NodeId) -> Option<()> {
        (self.is_dispensable(node) && !NODES.into_iter().any(|node| self.is_dead(node)))
            .then_some(())?;
        self.cut_power(node, u64::MAX)?;
        self.host(node).files.clear();
        Some(())
    }

    pub(super) fn restore_pools(&mut self, node: NodeId, past: &Files) -> Option<()> {
        self.is_dispensable(node).then_some(())?;
        let seconds = 1 + self.random.below(6);
        self.cut_power(node, seconds)?;
        self.note(|| format!("the pools of {node} go back in time"));
        self.host(node).files.clone_from(past);
        Some(())
    }

    pub(super) fn rot(&mut self) -> Option<()> {
        let is_complete = |volume: &&Volume| {
            volume.attached.is_some()
                && volume
                    .mirrored()
                    .is_some_and(|found| found.replicas.iter().all(VolumeReplica::is_in_sync))
        };
        let volume = self.pick(Vec::from_iter(
            self.state.volumes().filter(is_complete).cloned(),
        ))?;
        let replica = self.pick(&replication(&volume).replicas)?;
        self.open(&volume, replica)?;
        self.note(|| format!("replica {} of {} rots", replica.id, volume.id));
        self.file_mut(&volume, replica).is_rotten = true;
        match self.random.below(4) {
            0 => drop(self.ask_change(volume.id, ReplicaChange::Scrub)),
            1 if self.state.has_level_5() => {
                let found = ReplicaChange::Mismatch {
                    replica: replica.id,
                    offset: 0,
                    lost_bytes: 0,
                };
                self.propose_change(&volume, found);
            }
            _ => {}
        }
        Some(())
    }

    /// A first copy finds its pool nearly full, and gives up its space (POOL-09).
    pub(super) fn yield_space(&mut self) -> Option<()> {
        let copies = self.state.volumes().flat_map(|volume| {
            let replicas = volume
                .mirrored()
                .into_iter()
                .flat_map(|found| &found.replicas);
            let new = replicas.filter(|one| one.sync == SyncState::New && self.is_up(one.node));
            new.map(|replica| (volume.clone(), replica.id))
        });
        let (volume, id) =
            self.pick(Vec::from_iter(copies.filter(|_| self.state.has_level_5())))?;
        self.note(|| format!("replica {id} of {} yields its space", volume.id));
        self.propose_change(&volume, ReplicaChange::Yield(id, 1 << 20));
        Some(())
    }

    fn is_dispensable(&self, node: NodeId) -> bool {
        let mut volumes = self
            .state
            .volumes_on(node)
            .filter(|volume| !volume.erasing && !matches!(volume.holder, Some(ObjectRef::Job(_))));
        // A job may be about to succeed with the copies that it has.
        let is_finishing = self
            .proposals
            .iter()
            .any(|one| matches!(one.command, Command::Backup(_)));
        !is_finishing
            && volumes.all(|volume| {
                replication(volume)
                    .in_sync()
                    .any(|other| other.node != node && self.lasts(volume, other))
            })
    }

    fn lasts(&self, volume: &Volume, replica: &VolumeReplica) -> bool {
        let is_dropped = self.proposals.iter().any(|one| {
            matches!(&one.command, Command::Replica(command) if command.volume == volume.id
                && matches!(command.change, ReplicaChange::Report(_, WriterReport::Drop { replica: id, .. }) if id == replica.id))
        });
        self.open(volume, replica).is_some()
            && !is_dropped
            && !replica.is_discarded
            && !replica.is_retiring
    }
}
