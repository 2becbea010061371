//! The gate through which a replica with data leaves its volume (REP-09).
//!
//! A lease outlives its node by seconds, so it is no evidence that a copy exists. The nodes of the replicas that stay must confirm
//! them after the removal has become due.

use godwit_proto::cluster::{ReplicaId, Replication, SyncState, Volume, VolumeReplica};
use godwit_proto::id::NodeId;

use super::State;
use super::replication::membership;

impl State {
    /// Removes the replicas that `volume` no longer needs, or asks for the confirmations that this takes. `replication` is the
    /// volume's next state, and `target` the node that it migrates to.
    pub(super) fn remove_unneeded(
        &self,
        volume: &Volume,
        replication: &mut Replication,
        target: Option<NodeId>,
    ) {
        let unneeded = self.unneeded(replication, target, volume.erasing);
        let (mut guarded, mut due): (Vec<_>, Vec<_>) = unneeded.iter().copied().partition(|id| {
            let has_data = replication
                .replica(*id)
                .is_some_and(|replica| replica.sync != SyncState::New);
            has_data && !volume.erasing && self.has_level_4()
        });
        let staying: Vec<ReplicaId> = replication
            .in_sync()
            .filter(|replica| self.is_replica_working(replica) && !unneeded.contains(&replica.id))
            .map(|replica| replica.id)
            .collect();
        // Confirmations count only for the state in which they were requested.
        let is_requested = volume.mirrored().is_some_and(|before| {
            !before.unconfirmed.is_empty()
                && before.unconfirmed.iter().all(|id| staying.contains(id))
                && (before.version, membership(before))
                    == (replication.version, membership(replication))
                && self.unneeded(before, target, false) == unneeded
        });
        if guarded.is_empty() {
            replication.unconfirmed.clear();
        } else if !is_requested {
            replication.unconfirmed = staying;
            replication.version += 1;
        } else if replication.unconfirmed.is_empty() {
            due.append(&mut guarded);
        }
        for id in due {
            // Nothing writes to the volume of a snapshot, so its stale replicas have nothing to recover.
            remove(
                replication,
                id,
                self.has_level_4() && volume.holder.is_none(),
            );
        }
        replication
            .removed
            .retain(|replica| self.node(replica.node).is_some());
    }

    /// Removes the replicas that may still have blocks of their seeds, which the next writer must not read (REP-25).
    pub(super) fn remove_seeded(&self, replication: &mut Replication) {
        while self.has_level_4()
            && let Some(id) = replication
                .replicas
                .iter()
                .find_map(|one| (one.sync == SyncState::New).then_some(one.id))
        {
            remove(replication, id, false);
        }
    }

    /// Whether a removal is waiting only for nodes that are up.
    pub(crate) fn awaits_confirmation(&self, replication: &Replication) -> bool {
        let mut awaited = replication
            .unconfirmed
            .iter()
            .filter_map(|id| replication.replica(*id));
        !replication.unconfirmed.is_empty()
            && awaited.all(|replica| self.is_replica_working(replica))
    }

    fn unneeded(
        &self,
        replication: &Replication,
        target: Option<NodeId>,
        is_erasing: bool,
    ) -> Vec<ReplicaId> {
        let lasting = replication.in_sync().filter(|replica| {
            is_lasting(replica) && replica.replaces.is_none() && self.holds_lease(replica.node)
        });
        let has_enough = lasting.count() >= replication.wanted.into();
        let unneeded = replication.replicas.iter().filter(|replica| {
            let is_used = Some(replica.node) == target
                || replication
                    .writers()
                    .any(|writer| writer.replica == replica.id);
            // A move to another pool must finish even if the volume is degraded.
            let has_moved = replication.on(replica.node).is_some_and(is_lasting);
            let is_surplus =
                replica.is_discarded || replica.is_retiring && (has_enough || has_moved);
            !is_used
                && (is_erasing
                    || replica.is_retiring && replica.sync == SyncState::New
                    || is_surplus && self.is_primary_working(replication))
        });
        unneeded.map(|replica| replica.id).collect()
    }
}

/// Whether only the primary's node would keep the volume, and the writer has yet to reach a replica that leaves. That node
/// cannot tell from its own files whether they have gone back in time; the connection does (REP-15).
pub(super) fn awaits_comparison(replication: &Replication) -> bool {
    let home = replication.primary().map(|primary| primary.node);
    let others = || replication.in_sync().filter(|one| Some(one.node) != home);
    others().all(|one| one.is_discarded || one.is_retiring)
        && others().any(|one| one.term < replication.writer.term)
}

/// Has the writer report its connections again, because the primary's node may have restarted with other files.
pub(super) fn repeat_comparison(replication: &mut Replication) {
    let writer = replication.writer;
    for replica in &mut replication.replicas {
        if replica.id != writer.replica && replica.is_in_sync() {
            replica.term = replica.term.min(writer.term - 1);
        }
    }
}

/// A disputed replica that has dropped out may never return, which leaves its version only in its copies.
pub(super) fn inherit_disputes(replication: &mut Replication) {
    let absent: Vec<ReplicaId> = replication
        .replicas
        .iter()
        .filter(|one| one.is_disputed && !one.is_discarded && !one.is_in_sync())
        .map(VolumeReplica::origin)
        .collect();
    for copy in &mut replication.replicas {
        copy.is_disputed |= copy.is_in_sync() && absent.contains(&copy.origin());
    }
}

/// With `retains`, the removed entry records that the replica was stale (RET-02).
pub(super) fn remove(replication: &mut Replication, id: ReplicaId, retains: bool) {
    for replica in replication
        .replicas
        .extract_if(.., |replica| replica.id == id)
    {
        // A node deletes the files of all earlier replicas in the pool too.
        let earlier = replication.removed.extract_if(.., |other| {
            (other.node, other.pool) == (replica.node, replica.pool)
        });
        let (mut is_disputed, mut is_stale) = (
            replica.is_disputed,
            retains && replica.sync == SyncState::Stale,
        );
        for other in earlier {
            is_disputed |= other.is_disputed;
            is_stale |= other.sync == SyncState::Stale;
        }
        replication.removed.push(VolumeReplica {
            is_disputed,
            sync: if is_stale {
                SyncState::Stale
            } else {
                SyncState::New
            },
            ..VolumeReplica::new(id, replica.node, replica.pool, replica.since)
        });
    }
    // The last side of a dispute is the volume's content, unless a copy of another side remains.
    let origin = replication.primary().map(VolumeReplica::origin);
    if replication
        .replicas
        .iter()
        .any(|one| one.source.is_some() && one.source != origin)
    {
        return;
    }
    let mut disputed = replication
        .replicas
        .iter_mut()
        .filter(|replica| replica.is_disputed);
    if let (Some(last), None) = (disputed.next(), disputed.next()) {
        last.is_disputed &= last.id != replication.writer.replica;
    }
}

/// Whether a replica is usable, and not about to be removed.
pub(super) fn is_lasting(replica: &VolumeReplica) -> bool {
    replica.is_usable() && !replica.is_retiring && !replica.is_discarded
}
