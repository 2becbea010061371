//! Damage that jobs have found in a backup target (BAK-36).

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{Revision, Timestamp};

/// The known damage of a backup target. It names the VMs of all projects.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct TargetDamage {
    /// When the first of it was found.
    pub since: Timestamp,
    /// The revision of the last report.
    pub revision: Revision,
    /// Backups that cannot be restored, each with its ID, VM and time.
    pub backups: Vec<String>,
    /// Files of the repository that need a repair.
    pub files: Vec<String>,
}

impl TargetDamage {
    /// The most backups, and the most files, that are stored.
    pub const MAX_NAMES: usize = 32;
}

/// What a job has found in its target.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct TargetFindings {
    /// As [`TargetDamage::backups`].
    pub backups: Vec<String>,
    /// As [`TargetDamage::files`].
    pub files: Vec<String>,
}
