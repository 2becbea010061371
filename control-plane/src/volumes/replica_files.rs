//! Decides whether a node's files are the replica that the log names (REP-11).

use godwit_proto::cluster::{ReplicaProblem, Replication, SyncState, Volume, VolumeReplica};
use godwit_proto::replica_file::{MAX_VOLUME_BYTES, ReplicaHeader};

use super::FileFacts;

/// What to do with the files of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaAction {
    /// They are valid.
    Use,
    /// The volume has grown, and the data file still has all of its previous size. Extend it, and check again (REP-14).
    Extend,
    /// Both files were copied, for example to a new disk. Record their new identity.
    Rebind,
    /// The data file is the volume. It needs new, fully marked metadata.
    Adopt,
    /// Create both files. Existing ones belong to an earlier replica, or are unknown.
    Create,
    /// The primary has no metadata yet, which would show whether its node uses the same directory, or it is growing.
    Wait,
}

/// Checks the `data` file at `path` and its metadata, as the replica's node has found them.
///
/// # Errors
/// The files cannot be used.
pub fn check_replica(
    (volume, replication, replica): (&Volume, &Replication, &VolumeReplica),
    path: &str,
    data: Option<FileFacts>,
    header: Option<ReplicaHeader>,
) -> Result<ReplicaAction, ReplicaProblem> {
    let problem = |is_lost, text: &str| {
        Err(ReplicaProblem {
            reason: format!("{path} {text}"),
            is_lost,
        })
    };
    let (size, is_alone) = (volume.size_bytes, replication.replicas.len() == 1);
    if size > MAX_VOLUME_BYTES && !is_alone {
        return problem(
            false,
            "is larger than 128 TiB, the limit for replicas; use a shared pool",
        );
    }
    if header.is_some_and(|header| header.node != replica.node) {
        return problem(
            false,
            "is in use by another node; if both nodes use the same directory, create a shared pool for it; otherwise move the volume's files away",
        );
    }
    let is_new = !replica.is_created && replica.sync == SyncState::New;
    if header
        .is_some_and(|header| header.replica > replica.id || header.replica < replica.id && !is_new)
    {
        return problem(
            false,
            "is another copy of the volume; mount the pool's file system, or move away the .replica file beside it if this copy is the right one",
        );
    }
    let recorded = recorded_size(replica, data, header);
    // After a recovery of the cluster, the log may predate a growth.
    let size = size.max(recorded.unwrap_or(0));
    if let Some((data, recorded)) = data.zip(recorded)
        && (recorded..size).contains(&data.size_bytes)
        && size <= MAX_VOLUME_BYTES
    {
        return Ok(ReplicaAction::Extend);
    }
    // An operator may enlarge the file of a volume without other replicas, and a resize one that had no metadata yet.
    let has_size = data.map(|data| data.size_bytes).is_some_and(|found| {
        found == size || found > size && (is_alone || found == volume.reserved_bytes())
    });
    let least_term = if replica.is_created || is_new {
        replica.term
    } else {
        replication.writer.term
    };
    // Otherwise it would be resynced while the leader discards it.
    let must_be_current =
        replica.is_in_sync() || replica.problem.as_ref().is_some_and(|known| known.is_lost);
    let fault = match (data, header.filter(|header| header.replica == replica.id)) {
        (None, _) => "is missing",
        _ if !has_size => "has the wrong size",
        (_, None) => "has no valid .replica file beside it",
        (Some(data), Some(header)) if data.inode != header.inode => {
            "was replaced or modified by another program"
        }
        (_, Some(header))
            if header.term < least_term
                || must_be_current && header.generation.is_below(replication.generation) =>
        {
            "was rolled back to an older state"
        }
        _ => return Ok(ReplicaAction::Use),
    };
    if is_new {
        let is_ready = replication
            .primary()
            .is_some_and(|primary| primary.is_created);
        // During a resize, the primary may have data past the size that would be copied.
        return Ok(if is_ready && volume.unsettled_growth().is_none() {
            ReplicaAction::Create
        } else {
            ReplicaAction::Wait
        });
    }
    let is_only_copy = replication
        .replicas
        .iter()
        .all(|other| other.id == replica.id || other.sync == SyncState::New);
    // A running VM still writes to the old file. Adopting the new one would later overwrite the other replicas with it.
    let is_open = replication.writer.epoch.is_some() && replica.term == replication.writer.term;
    let is_enlarged = data.is_some_and(|data| data.size_bytes > size) && !has_size;
    if replica.is_created && (!is_only_copy || is_open && !is_enlarged) {
        return problem(true, fault);
    }
    let is_blank = volume.content.is_some_and(|content| content.is_blank);
    match data.map_or(0, |data| data.size_bytes) {
        found if has_size || is_blank && found < size => Ok(ReplicaAction::Adopt),
        found if found > size => problem(
            false,
            &format!(
                "has {found} bytes instead of {size}, so it cannot be replicated; run `godwit volume resize {} --size {}`",
                volume.meta.name,
                found.next_multiple_of(512)
            ),
        ),
        _ if is_alone => problem(
            true,
            &format!(
                "is missing or incomplete; mount the pool's file system, or restore the file; to fill the missing part with zeros instead, run `truncate -s {size} FILE` on that path"
            ),
        ),
        _ => problem(
            true,
            "is missing or incomplete; mount the pool's file system, or restore the file",
        ),
    }
}

/// As [`check_replica`], if the metadata file is a copy. A data file that was copied with it is the same replica (REP-11).
///
/// # Errors
/// The files cannot be used.
pub fn check_copied_replica(
    logged @ (_, replication, replica): (&Volume, &Replication, &VolumeReplica),
    path: &str,
    data: FileFacts,
    header: ReplicaHeader,
) -> Result<ReplicaAction, ReplicaProblem> {
    // A running VM still writes to the original.
    let is_open = replication.writers().any(|writer| {
        writer.epoch.is_some()
            && (writer.replica, writer.term) == (replica.id, header.term.max(replica.term))
    });
    let rebound = ReplicaHeader {
        inode: data.inode,
        ..header
    };
    match check_replica(logged, path, Some(data), Some(rebound)) {
        // Inode 0 records that the original was invalid.
        _ if is_open || header.inode == 0 => check_replica(logged, path, Some(data), Some(header)),
        Ok(ReplicaAction::Use | ReplicaAction::Extend) => Ok(ReplicaAction::Rebind),
        other => other,
    }
}

/// The size that the metadata has for this very data file. It tells a file that has yet to grow from a truncated one.
pub(super) fn recorded_size(
    replica: &VolumeReplica,
    data: Option<FileFacts>,
    header: Option<ReplicaHeader>,
) -> Option<u64> {
    let (data, header) = data.zip(header)?;
    ((header.node, header.replica, header.inode) == (replica.node, replica.id, data.inode))
        .then_some(header.size_bytes)
}
