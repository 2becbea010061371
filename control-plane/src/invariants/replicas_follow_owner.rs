//! A volume's primary is on the node that runs its VM, and in sync unless that VM has detached it (REP-01, REP-02, REP-33).

use std::collections::BTreeSet;

use godwit_proto::cluster::{Replication, Volume, VolumeReplica};

use crate::state::State;

pub(super) fn check(state: &State) -> Vec<String> {
    let violation = |volume: &Volume| {
        let what = violation(state, volume, volume.replication.as_deref()?)?;
        Some(format!("volume {}: {what}", volume.meta.name))
    };
    state.volumes().filter_map(violation).collect()
}

fn violation(state: &State, volume: &Volume, replication: &Replication) -> Option<&'static str> {
    let may_detach = state.has_level_5()
        && replication.writer.epoch.is_some()
        && replication.in_sync().next().is_some();
    let Some(primary) = replication
        .primary()
        .filter(|primary| primary.is_in_sync() || may_detach)
    else {
        return Some("the primary is not in sync");
    };
    let Replication {
        writer,
        successor,
        replicas,
        ..
    } = replication;
    let guest = volume.attached.and_then(|guest| state.guest(guest));
    let owner = guest.and_then(|guest| guest.ownership.runners().next());
    let locations: BTreeSet<_> = replicas.iter().map(|one| (one.node, one.pool)).collect();
    let next = successor.and_then(|next| replication.replica(next.replica));
    let migration = guest.and_then(|guest| state.migration_of(guest));
    let is_orphan = |one: &VolumeReplica| {
        one.replaces.is_some() && migration.is_none() && !state.is_prepared_replica(volume, one)
    };
    Some(
        if (volume.node, volume.pool) != (Some(primary.node), primary.pool) {
            "its node or pool is not the primary's"
        } else if owner.is_some_and(|(node, _)| node != primary.node) {
            "its VM does not run on the primary's node"
        } else if !replication.is_plain() && writer.epoch != owner.map(|(_, epoch)| epoch) {
            "the writer is not the VM's owner"
        } else if successor.is_some_and(|next| next.term <= writer.term)
            || replication
                .writers()
                .any(|one| one.term > replication.last_term)
        {
            "the terms are out of order"
        } else if replication.is_handover_open && !next.is_some_and(VolumeReplica::is_in_sync) {
            "a replica that is not in sync may take over"
        } else if replicas.iter().any(is_orphan) {
            "it has a temporary replica without a migration or a preparation"
        } else if locations.len() < replicas.len() || replicas.len() > Replication::MAX_REPLICAS {
            "it has duplicate or too many replicas"
        } else {
            return None;
        },
    )
}

/// A new writer needs a new term, and a new in-sync set a new version.
pub(super) fn check_step(before: &State, after: &State) -> Vec<String> {
    let in_sync = |found: &Replication| found.in_sync().map(|one| one.id).collect::<Vec<_>>();
    let violation = |volume: &Volume| {
        let (old, new) = (before.volume(volume.id)?.mirrored()?, volume.mirrored()?);
        let has_new_writer =
            (old.writer.replica, old.writer.epoch) != (new.writer.replica, new.writer.epoch);
        let what = if has_new_writer && new.writer.term <= old.writer.term {
            "a new writer has an old term"
        } else if (has_new_writer || in_sync(old) != in_sync(new)) && new.version <= old.version {
            "the membership changed without a new version"
        } else {
            return None;
        };
        Some(format!("volume {}: {what}", volume.meta.name))
    };
    after.volumes().filter_map(violation).collect()
}
