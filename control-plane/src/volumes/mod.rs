//! The rules for the files of volumes in local pools: which copy is the volume, and when another may be deleted.
//!
//! [`check_replica`] covers replicas, and [`before_growth`] resizing. [`reconcile()`] and [`amend`] finish the migrations of
//! unconverted volumes that an earlier version has begun, and which have left these files:
//!
//! ```text
//! source  VOLUME, and a hard link VOLUME.leaving.MIGRATION.NODE  --> deleted when the log names the target
//! target  VOLUME.arriving.MIGRATION.NODE                         --> renamed to VOLUME when the log names the target
//! ```
//!
//! A copy is identified by the migration that created it. The target syncs its copy before the source may hand the VM
//! over, so once the log names the target, a durable copy exists that is at least as new as the source's. A copy that
//! the log does not prove outdated is kept and reported.
//!
//! Everything here is pure: the cluster's state and a directory listing go in, [`FileOp`]s come out. The daemon carries
//! them out.

mod erase_gate;
mod files;
mod growth;
mod handover;
mod prepare;
mod reconcile;
mod replica_files;
mod seeds;
#[cfg(test)]
mod tests;
mod tracking;

pub use erase_gate::{
    Evidence, Permit, Verdict, has_expired, is_expendable, judge, retained_file, retained_name,
    retention_of,
};
pub use files::{Direction, FileFacts, FileOp, Listing, TransitName, VolumeFiles};
pub use growth::{GrowthStep, before_growth, growth_canceled, growth_step};
pub use handover::{
    Handover, amend, deciding_volumes, doubt, is_independent_of_files, may_need_amending,
};
pub use prepare::{VolumeError, before_boot, check_length};
pub use reconcile::{Reconciliation, Unexplained, reconcile};
pub use replica_files::{ReplicaAction, check_copied_replica, check_replica};
pub use seeds::{Seed, image_of, seeds, shares_blocks, siblings};
pub(crate) use seeds::{
    close_seed, exposes_seeds, is_needed_as_base, later_versions, relatives, replicas_of,
};
pub use tracking::BackupPoint;
