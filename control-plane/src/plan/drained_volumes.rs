//! What the drain of a node, and the maintenance after it, do to the volumes that have a replica there.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::api::DrainEffect;
use godwit_proto::cluster::{Replication, Volume};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{NodeId, VolumeId};

use super::{Evacuated, ReplicaFacts, replicas};
use crate::scheduler::Space;
use crate::state::State;

/// A volume with a replica on a drained node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrainedVolume {
    /// The volume.
    pub volume: VolumeId,
    /// What happens to it.
    pub effect: DrainEffect,
    /// Whether the node has its last in-sync replica now.
    pub is_last_copy: bool,
    /// Why the replica cannot move, if it was asked to.
    pub blocker: Option<CodedError>,
}

/// `moves` are the migrations of the drain.
pub(super) fn drained_volumes(
    state: &State,
    space: &Space,
    node: NodeId,
    moves: &[Evacuated],
    move_replicas: bool,
) -> Vec<DrainedVolume> {
    let facts = ReplicaFacts {
        vacated: Some(node),
        ..ReplicaFacts::default()
    };
    let mut blocked = match move_replicas {
        true => replicas(state, space, &facts).blocked,
        false => BTreeMap::new(),
    };
    let last_copies: BTreeSet<_> = state.last_copies_on(node).map(|volume| volume.id).collect();
    let targets: BTreeMap<_, _> = moves.iter().map(|one| (one.guest, one.target)).collect();
    let drained = |volume: &Volume| {
        let target = volume
            .attached
            .and_then(|guest| targets.get(&guest))
            .copied();
        let in_sync = volume.mirrored().into_iter().flat_map(Replication::in_sync);
        let others = in_sync.filter(|one| one.node != node && state.is_replica_working(one));
        let others: BTreeSet<_> = others.map(|replica| replica.node).chain(target).collect();
        let is_copied = target.is_some_and(|target| {
            let existing = volume.mirrored().and_then(|found| found.on(target));
            existing.is_none_or(|replica| replica.replaces.is_some())
        });
        let has_enough = others.len()
            >= volume
                .replication
                .as_ref()
                .map_or(1, |found| found.wanted.into());
        let blocker = blocked.remove(&volume.id).filter(|_| !has_enough);
        let effect = if has_enough && is_copied {
            DrainEffect::Migrates
        } else if has_enough || move_replicas && blocker.is_none() {
            DrainEffect::Moves
        } else if others.is_empty() {
            DrainEffect::Unavailable
        } else {
            DrainEffect::Degraded
        };
        DrainedVolume {
            volume: volume.id,
            effect,
            is_last_copy: last_copies.contains(&volume.id),
            blocker,
        }
    };
    state
        .volumes_on(node)
        .filter(|volume| !volume.erasing)
        .map(drained)
        .collect()
}
