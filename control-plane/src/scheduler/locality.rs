//! Where the local volumes of a VM allow it to run.

use godwit_proto::cluster::{Guest, SyncState, Volume, VolumeReplica};
use godwit_proto::id::{NodeId, VolumeId};

use super::filter::Rejection;
use crate::state::State;

/// A local volume, and the nodes on which its VM may start.
#[derive(Clone, Debug)]
pub(crate) struct Binding {
    pub(crate) volume: VolumeId,
    pub(crate) nodes: Vec<NodeId>,
}

impl Binding {
    pub(crate) fn of(state: &State, volume: &Volume) -> Self {
        let mut nodes: Vec<NodeId> = volume.current_nodes().collect();
        if let Some(replication) = volume.mirrored()
            && let Some(own) = volume.node.and_then(|node| replication.on(node))
            && let Some(problem) = &own.problem
        {
            // Without an alternative, a start is worth trying: the problem may be over.
            let is_alternative = |other: &VolumeReplica| {
                state.is_replica_working(other)
                    || problem.is_lost && other.id != own.id && other.sync != SyncState::New
            };
            if replication.replicas.iter().any(is_alternative) {
                nodes.retain(|node| *node != own.node);
            }
        }
        nodes.sort_unstable();
        nodes.dedup();
        Self {
            volume: volume.id,
            nodes,
        }
    }

    /// Why the VM cannot start on `node`, which is not one of `self.nodes`.
    pub(super) fn rejection(&self, state: &State, node: NodeId) -> Rejection {
        let name = |id: NodeId| {
            state
                .node(id)
                .map_or_else(|| id.to_string(), |node| node.meta.name.clone())
        };
        let found = state.volume(self.volume);
        let volume = found.map_or_else(|| self.volume.to_string(), |found| found.meta.name.clone());
        let Some(replication) = found
            .and_then(Volume::mirrored)
            .filter(|found| found.replicas.len() > 1)
        else {
            let node = found
                .and_then(|found| found.node)
                .map(name)
                .unwrap_or_default();
            return Rejection::VolumeElsewhere { volume, node };
        };
        let is_available = replication
            .in_sync()
            .any(|replica| state.is_replica_working(replica));
        match replication
            .on(node)
            .map(|replica| (replica.sync, &replica.problem))
        {
            Some((_, Some(problem))) => Rejection::ReplicaFailed {
                volume,
                reason: problem.reason.clone(),
            },
            Some((SyncState::Stale, _)) if !is_available => Rejection::OnlyStaleReplicas { volume },
            _ => Rejection::NoReplica {
                volume,
                is_available,
            },
        }
    }
}

/// The nodes that all bindings allow. Empty if there are no bindings.
pub(crate) fn common_nodes(bindings: &[Binding]) -> impl Iterator<Item = NodeId> {
    let first = bindings
        .first()
        .into_iter()
        .flat_map(|first| &first.nodes)
        .copied();
    first.filter(|node| bindings.iter().all(|binding| binding.nodes.contains(node)))
}

/// The bindings of all local volumes of a VM.
pub(crate) fn bindings(state: &State, guest: &Guest) -> Vec<Binding> {
    let volumes = state.volumes_of(&guest.template);
    volumes
        .filter(|volume| volume.node.is_some())
        .map(|volume| Binding::of(state, volume))
        .collect()
}
