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
    /// Snapshot and key files that are lost, or that another program has deleted. They fail no job.
    pub absent: Vec<String>,
}

impl TargetDamage {
    /// The most names that each list stores.
    pub const MAX_NAMES: usize = 32;
    /// The folder that is listed as absent while copies of snapshot files cannot be written to it.
    pub const CATALOG: &str = "catalog/";

    /// Whether there is more than absent files.
    #[must_use]
    pub const fn is_certain(&self) -> bool {
        !self.backups.is_empty() || !self.files.is_empty()
    }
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
    /// As [`TargetDamage::absent`].
    pub absent: Vec<String>,
}
