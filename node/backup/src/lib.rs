//! Backups in the repository format of restic, version 2, so that stock `restic` can list, check and restore them.
//! `docs/spec/backup.md` has the rules.
//!
//! | module | job |
//! |---|---|
//! | `store`, `tls` | files in a directory or an S3 bucket; TLS for HTTP clients |
//! | `crypto`, `pack`, `index`, `tree`, `snapshot`, `lock` | the parts of the format |
//! | `repository`, `keys` | create and open a repository |
//! | `catalog`, `deletion` | copies of the snapshot files and records of deletions, which tell a lost backup from a deleted one |
//! | `absent`, `orphans`, `lost` | backups without a snapshot file; also without its copy; known only to the cluster |
//! | `writer`, `reader`, `random_access` | write a backup; restore one; read parts of one |
//! | `verify`, `salvage`, `repair`, `prune` | find damage; read around it; rebuild files; free unused space |
//! | `calendar` | when a schedule is due, and which backups it keeps |
//!
//! All functions block, some of them for hours.

#![forbid(unsafe_code)]

mod absent;
pub mod calendar;
mod catalog;
mod deletion;
mod error;
mod id;
mod index;
mod keys;
mod lock;
mod lost;
mod orphans;
mod pack;
mod parallel;
mod prune;
mod random_access;
mod reader;
mod repair;
mod repository;
mod salvage;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod tree;
mod verify;
mod writer;

pub use absent::ABSENT_DAYS;
pub use error::{Error, summarize};
pub use godwit_backup_crypto::MasterKey;
pub use id::Id;
pub use lost::{Expected, Missing};
pub use prune::{PruneOptions, PruneScope, Pruned};
pub use random_access::RandomAccess;
pub use reader::Reader;
pub use repository::Repository;
pub use snapshot::Snapshot;
pub use store::{Location, Retries, S3Credentials};
pub use tree::StoredFile;
pub use verify::Verified;
pub use writer::{Chunk, Committed, DiskPlan, Parent, Source, Writer, WrittenDisk, chunk_bytes};

/// Receives the bytes that are done, and the total.
pub type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);
