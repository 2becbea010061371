//! Volumes that present a disk of a backup (BAK-43).

use rkyv::{Archive, Deserialize, Serialize};

use super::MachineDisk;
use crate::id::{PoolId, TargetId, VolumeId};

/// A disk of a backup.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct BackupDisk {
    /// The target.
    pub target: TargetId,
    /// The backup's ID.
    pub backup: String,
    /// The disk's file in the backup.
    pub file: String,
}

/// A volume for such a disk.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NewBackupVolume {
    /// Its ID.
    pub id: VolumeId,
    /// Its name.
    pub name: String,
    /// The pool in which it is listed.
    pub pool: PoolId,
    /// The size of the disk.
    pub size_bytes: u64,
    /// The disk.
    pub disk: BackupDisk,
}

impl BackupDisk {
    /// The [`MachineDisk::pool`] of such a volume.
    pub const POOL_PATH: &str = "backup:";
}

impl MachineDisk {
    /// Whether the disk is that of a backup.
    #[must_use]
    pub fn is_backup(&self) -> bool {
        self.pool == BackupDisk::POOL_PATH
    }

    /// Whether a process of the node presents the disk as a file, in the directory of the VM's process.
    #[must_use]
    pub fn is_presented(&self) -> bool {
        self.is_rbd() || self.is_backup()
    }
}
