//! What the cluster remembers of each of its backups, because a target may lose every trace of one (BAK-39).

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{GuestId, TargetId, Timestamp};
use crate::record;
use crate::record::Kind;

/// A backup that this cluster has made. Its VM and its time identify it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupRef {
    /// The VM, which may no longer exist.
    pub guest: GuestId,
    /// The time in its snapshot file, even if that comes from a wrong clock.
    pub time: Timestamp,
    /// Its ID, which `restic tag` or a repair can change.
    pub id: String,
    /// The name that the VM had.
    pub vm: String,
}

impl BackupRef {
    /// The most that a command has.
    pub const MAX: usize = 256;
    /// The longest `id` or `vm`.
    pub const MAX_TEXT_BYTES: usize = 128;
}

/// What has become of a backup.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupStatus {
    /// Its target should have it.
    Stored,
    /// Its loss was reported. Jobs keep looking for it until an administrator accepts that.
    Missing,
    /// Its deletion was last announced at this time.
    Deleted(Timestamp),
}

/// A backup in a target. Requires feature level 4.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupRecord {
    /// The target.
    pub target: TargetId,
    /// The backup.
    pub backup: BackupRef,
    /// What has become of it.
    pub status: BackupStatus,
}

record!(BackupRecord, Kind::BackupRecord, version = 1);

impl BackupRecord {
    /// What no two records have in common.
    #[must_use]
    pub const fn key(&self) -> (TargetId, GuestId, Timestamp) {
        (self.target, self.backup.guest, self.backup.time)
    }

    /// Whether jobs look for the backup.
    #[must_use]
    pub const fn is_expected(&self) -> bool {
        !matches!(self.status, BackupStatus::Deleted(_))
    }
}
