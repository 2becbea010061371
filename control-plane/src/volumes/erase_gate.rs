//! The gate for erasing a copy of a volume (RET-01). A node needs a [`Permit`] for that, and only [`judge`] issues one.

use godwit_proto::api::RetentionReason;
use godwit_proto::cluster::{
    ReplicaId, RetainedCopy, RetentionPhase, SyncState, Volume, VolumeReplica,
};
use godwit_proto::id::{Timestamp, VolumeId};
use godwit_proto::replica_file::ReplicaHeader;

use super::FileOp;
use crate::state::State;

/// Why a node believes that a copy is not needed.
#[derive(Clone, Copy, Debug)]
pub enum Evidence<'a> {
    /// The log has the deletion of this volume.
    Deleted(&'a Volume),
    /// The node wrote the file for this volume, which the latest state does not have.
    NeverCreated(&'a State, VolumeId),
    /// The log has removed this replica after the others were confirmed (REP-09). The header was just read from its files.
    Removed(&'a Volume, &'a VolumeReplica, ReplicaHeader),
    /// A file of unknown origin has the name that a new replica needs.
    Unknown {
        /// Whether any of its blocks is allocated.
        has_data: bool,
    },
    /// The log has the deletion or the expiry of this retained copy.
    Released(&'a RetainedCopy),
    /// The pool of this retained copy was just measured, and lacks this many bytes.
    Shortage(&'a State, &'a RetainedCopy, u64),
}

/// What happens to a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It stays as it is.
    Keep,
    /// It stays under another name.
    SetAside,
    /// It is erased.
    Erase(Permit),
}

/// The permission to erase a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permit(());

impl Permit {
    /// Removes one of the copy's files.
    #[must_use]
    pub fn remove(self, name: &impl ToString) -> FileOp {
        FileOp::remove(name)
    }
}

/// Decides whether the evidence suffices.
#[must_use]
pub fn judge(evidence: Evidence<'_>) -> Verdict {
    let is_proven = match evidence {
        Evidence::Deleted(volume) => volume.erasing,
        Evidence::NeverCreated(state, id) => {
            state.volume(id).is_none() && state.retained_copies().all(|copy| copy.file != id)
        }
        Evidence::Removed(volume, replica, header) => {
            let is_removed = volume
                .mirrored()
                .is_some_and(|found| found.removed.contains(replica))
                && header.node == replica.node
                && header.replica <= replica.id;
            if is_removed && !volume.erasing && retention_of(replica).is_some() {
                return Verdict::SetAside;
            }
            is_removed
        }
        Evidence::Unknown { has_data: true } => return Verdict::SetAside,
        Evidence::Unknown { has_data: false } => true,
        Evidence::Released(copy) => copy.phase == RetentionPhase::Deleting,
        Evidence::Shortage(state, copy, missing_bytes) => {
            missing_bytes > 0 && is_expendable(state, copy)
        }
    };
    if is_proven {
        Verdict::Erase(Permit(()))
    } else {
        Verdict::Keep
    }
}

/// Why a replica is retained when it leaves its volume. `None` if it has nothing that the others lack.
#[must_use]
pub const fn retention_of(replica: &VolumeReplica) -> Option<RetentionReason> {
    match replica.sync {
        _ if replica.is_disputed => Some(RetentionReason::Disputed),
        SyncState::Stale => Some(RetentionReason::Stale),
        SyncState::New | SyncState::InSync => None,
    }
}

/// The name of a replica's file once it is set aside.
#[must_use]
pub fn retained_name(volume: VolumeId, replica: ReplicaId) -> String {
    format!("{volume}.retained.{replica}")
}

/// The name of a retained copy's file once it is set aside. That of a rollback has its time, so that it cannot be mistaken for
/// the file of a rollback that a recovered cluster has forgotten.
#[must_use]
pub fn retained_file(copy: &RetainedCopy) -> String {
    let number = match copy.replica {
        Some(replica) if copy.reason != RetentionReason::Rollback => replica,
        _ => copy.meta.created.as_millis(),
    };
    retained_name(copy.file, number)
}

/// Whether a copy may be deleted without a user's request.
#[must_use]
pub fn is_expendable(state: &State, copy: &RetainedCopy) -> bool {
    match (copy.phase, copy.reason) {
        (RetentionPhase::Kept, RetentionReason::Rollback) => true,
        // While its volume is unavailable, it may be all that is left.
        (RetentionPhase::Kept, RetentionReason::Stale) => !is_unavailable(state, copy),
        _ => false,
    }
}

/// Whether a copy is due for deletion. None is while its volume is unavailable, because it may be all that is left.
#[must_use]
pub fn has_expired(state: &State, copy: &RetainedCopy, now: Timestamp) -> bool {
    copy.expires().is_some_and(|at| at <= now)
        && is_expendable(state, copy)
        && !is_unavailable(state, copy)
}

/// Whether the volume of a copy still exists, and has no working replica.
fn is_unavailable(state: &State, copy: &RetainedCopy) -> bool {
    state
        .object_known_as::<Volume>(copy.volume)
        .is_some_and(|volume| match volume.mirrored() {
            Some(found) => state.working_nodes(found).next().is_none(),
            None => volume.node.is_some_and(|node| !state.holds_lease(node)),
        })
}
