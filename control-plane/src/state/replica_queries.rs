//! What planners and drains need to know about replicas.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    Guest, Operation, OperationState, Owner, Replication, Scheduling, Volume, VolumeReplica,
};
use godwit_proto::id::NodeId;

use super::State;

impl State {
    /// Whether a replica is in sync and usable, and its node is up.
    #[must_use]
    pub fn is_replica_working(&self, replica: &VolumeReplica) -> bool {
        replica.is_usable() && self.holds_lease(replica.node)
    }

    /// Whether a running VM has a disk whose primary is detached (REP-33). It can migrate only to a node whose replica is in sync.
    #[must_use]
    pub fn runs_without_local_replica(&self, guest: &Guest) -> bool {
        matches!(guest.ownership.owner, Owner::Node { .. }) && self.has_detached_volume(guest)
    }

    /// Such a VM cannot get a new epoch on its node, because no term begins on a detached primary.
    pub(super) fn has_detached_volume(&self, guest: &Guest) -> bool {
        self.replicated_volumes(guest)
            .any(|(_, found)| found.is_detached())
    }

    /// The nodes with a working replica, each once.
    pub fn working_nodes(&self, replication: &Replication) -> impl Iterator<Item = NodeId> + use<> {
        let working = replication
            .in_sync()
            .filter(|replica| self.is_replica_working(replica));
        working
            .map(|replica| replica.node)
            .collect::<BTreeSet<_>>()
            .into_iter()
    }

    /// The local volumes that have a replica on `node`, in sync or not.
    pub fn volumes_on(&self, node: NodeId) -> impl Iterator<Item = &Volume> {
        self.volumes().filter(move |volume| {
            volume.node == Some(node)
                || volume
                    .mirrored()
                    .is_some_and(|found| found.on(node).is_some())
        })
    }

    /// The unfinished drain of a node.
    #[must_use]
    pub fn drain_of(&self, node: NodeId) -> Option<&Operation> {
        match self.node(node)?.scheduling {
            Scheduling::Draining { operation } => self.operation(operation),
            _ => None,
        }
    }

    /// The drain of a node, if it moves replicas and is not paused.
    pub(crate) fn drain_moving_replicas(&self, node: NodeId) -> Option<&Operation> {
        self.drain_of(node)
            .filter(|drain| drain.move_replicas && drain.state == OperationState::Running)
    }

    /// Whether the drain of `node` waits for replicas to leave it.
    pub(super) fn drain_awaits_replicas(&self, node: NodeId) -> bool {
        self.drain_of(node).is_some_and(|drain| drain.move_replicas)
            && self.volumes_on(node).next().is_some()
    }
}
