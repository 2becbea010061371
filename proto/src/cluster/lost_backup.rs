//! Backups that are gone from their target, although this cluster did not delete them (BAK-39).

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{GuestId, TargetId, Timestamp};

/// Unused, but logs and snapshots may contain it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LastBackup {
    /// Its ID.
    pub id: String,
    /// The time in its snapshot file, even if that comes from a wrong clock.
    pub time: Timestamp,
    /// Whether its loss was reported.
    pub is_missing: bool,
}

/// Unused, but logs may contain it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct LastBackupChange {
    /// The VM.
    pub guest: GuestId,
    /// The target.
    pub target: TargetId,
    /// The time of the backup to delete.
    pub deleted: Option<Timestamp>,
    /// The VM's newest backups.
    pub remaining: Vec<LastBackup>,
}

/// A backup that a job did not find.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    Debug,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct LostBackup {
    /// Its ID.
    pub id: String,
    /// How messages name it: by its short ID, VM and time.
    pub label: String,
    /// The VM's ID and the time of its [record](super::BackupRecord). `None` if the catalog shows the loss.
    pub expected: Option<(String, Timestamp)>,
}

impl LostBackup {
    /// The most that a command has, and that a target stores.
    pub const MAX: usize = 32;
}

impl super::BackupTarget {
    /// The number and the names of its lost backups, if it has any.
    #[must_use]
    pub fn describe_lost(&self) -> Option<String> {
        const NAMED: usize = 5;
        let first = self.lost.iter().take(NAMED).map(|one| one.label.as_str());
        let names = Vec::from_iter(first).join(", ");
        match self.lost.len() {
            0 => None,
            1 => Some(format!("backup {names}")),
            count @ 2..=NAMED => Some(format!("{count} backups: {names}")),
            count @ LostBackup::MAX.. => Some(format!("at least {count} backups, such as {names}")),
            count => Some(format!("{count} backups, such as {names}")),
        }
    }
}
