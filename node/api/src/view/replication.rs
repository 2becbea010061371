//! The replicas of volumes, and what follows from them for VMs and migrations.

use godwit_control_plane::state::State;
use godwit_proto::api::{self, ReplicaState, ReplicationState};
use godwit_proto::cluster::{Migration, SyncState, Volume, VolumeReplica};

use super::{named_node, named_pool};

pub(in super::super) fn replication(state: &State, volume: &Volume) -> Option<api::Replication> {
    let found = volume.replication.as_deref().filter(|_| !volume.erasing)?;
    let is_available = found
        .in_sync()
        .any(|replica| state.is_replica_working(replica) && has_pool(state, replica));
    let replicas = found.replicas.iter().map(|replica| {
        let (mut status, message) = status(state, replica, is_available && !found.is_detached());
        if status == ReplicaState::Stale && replica.id == found.writer.replica {
            status = ReplicaState::Failed;
        }
        let sharing = volume.sharing.iter().find(|one| one.replica == replica.id);
        api::Replica {
            node: named_node(state, replica.node),
            pool: named_pool(state, replica.pool),
            primary: replica.id == found.writer.replica,
            state: status,
            unconfirmed_since: None,
            since: replica.since.into(),
            resync_percent: replica
                .resync_percent
                .filter(|_| status == ReplicaState::Resyncing),
            resync_bytes: replica.resync_bytes,
            message: message.map(Into::into),
            prepared: state.is_prepared_replica(volume, replica),
            sharing_pending: sharing.is_some(),
            sharing_error: sharing.and_then(|one| one.error.clone()),
        }
    });
    let digests = found.scrub.digests.unwrap_or_default();
    let mut document = api::Replication {
        wanted: found.wanted,
        state: ReplicationState::InSync,
        unconfirmed_since: None,
        moving_to: found.is_moving().then(|| named_pool(state, found.pool)),
        scrubbing: found.scrub.is_requested,
        scrubs: found.scrub.count,
        scrubbed: found.scrub.finished.map(Into::into),
        scrub_repaired_bytes: found.scrub.repaired_bytes,
        scrub_conflict_bytes: found.scrub.conflict_bytes,
        scrub_verified_bytes: digests.verified_bytes,
        scrub_digests_unsaved: digests.is_unsaved,
        scrub_damaged_bytes: found.damage.map_or(0, |damage| damage.bytes),
        scrub_damage_offset: found.damage.map(|damage| damage.offset),
        scrub_damage_found: found.damage.map(|damage| damage.found.into()),
        replicas: replicas.collect(),
    };
    if document.in_sync_nodes() < found.wanted.into() {
        document.state = match document.resync_percent() {
            _ if !is_available => ReplicationState::Unavailable,
            Some(_) => ReplicationState::Resyncing,
            None => ReplicationState::Degraded,
        };
    }
    Some(document)
}

fn has_pool(state: &State, replica: &VolumeReplica) -> bool {
    state
        .node(replica.node)
        .is_some_and(|node| node.pools.contains(&replica.pool))
}

/// The log keeps the progress of a resync whose source has failed, so it counts only if the volume `has_source`.
fn status<'a>(
    state: &State,
    replica: &'a VolumeReplica,
    has_source: bool,
) -> (ReplicaState, Option<&'a str>) {
    let problem = replica.problem.as_ref().map(|problem| &*problem.reason);
    let message = problem.or(replica.error.as_deref());
    match replica.sync {
        _ if state.node(replica.node).is_none() => {
            (ReplicaState::Offline, Some("its node was removed"))
        }
        SyncState::InSync if !state.holds_lease(replica.node) => (
            ReplicaState::Offline,
            message.or(Some("it has every flushed write, but its node is down")),
        ),
        _ if !state.holds_lease(replica.node) => {
            (ReplicaState::Offline, message.or(Some("its node is down")))
        }
        _ if problem.is_some() => (ReplicaState::Failed, problem),
        // Nothing checks the file of a plain volume before its next use.
        _ if !has_pool(state, replica) => (
            ReplicaState::Failed,
            Some("its pool is not available on its node"),
        ),
        SyncState::InSync if replica.is_discarded => (
            ReplicaState::InSync,
            Some("it is deleted once the other replicas are confirmed"),
        ),
        SyncState::InSync => (ReplicaState::InSync, None),
        SyncState::New if message.is_none() && has_source => (ReplicaState::Resyncing, None),
        SyncState::New => (
            ReplicaState::Failed,
            message.or(Some("its first copy is incomplete")),
        ),
        SyncState::Stale if replica.resync_percent.is_some() && has_source => {
            (ReplicaState::Resyncing, None)
        }
        SyncState::Stale => (ReplicaState::Stale, message),
    }
}

/// The progress of a migration while it copies disks.
pub(in super::super) fn disk_copy(state: &State, migration: &Migration) -> Option<api::DiskCopy> {
    let guest = state
        .guest(migration.guest)
        .filter(|_| state.is_copying_disks(migration))?;
    let (mut done, mut total, mut sent_bytes) = (0_u128, 0_u128, 0_u64);
    for (volume, replication) in state.replicated_volumes(guest) {
        let (percent, bytes) = match replication.on(migration.target) {
            Some(replica) if replica.is_usable() && replica.since < migration.meta.created => {
                continue;
            }
            Some(replica) if replica.is_usable() => (100, replica.resync_bytes),
            // Without a percentage, the bytes are those of an earlier resync.
            Some(replica) => replica
                .resync_percent
                .map_or((0, 0), |percent| (percent, replica.resync_bytes)),
            None => (0, 0),
        };
        total += u128::from(volume.size_bytes);
        done += u128::from(volume.size_bytes) * u128::from(percent);
        sent_bytes = sent_bytes.saturating_add(bytes);
    }
    // With nothing to copy, the migration is only waiting for the scrub of `--verify`.
    let percent = done.checked_div(total).unwrap_or(100) as u8;
    Some(api::DiskCopy {
        percent,
        sent_bytes,
    })
}
