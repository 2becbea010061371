//! Backups in the repository format of restic, version 2, so that stock `restic` can list, check and restore them.
//! `docs/spec/backup.md` has the rules.
//!
//! | module | job |
//! |---|---|
//! | `store` | files in a directory or an S3 bucket |
//! | `crypto`, `pack`, `index`, `tree`, `snapshot`, `lock` | the parts of the format |
//! | `repository` | creates and opens a repository |
//! | `writer`, `reader` | write a backup; restore one |
//! | `verify`, `prune` | find and isolate damage; free unused space |
//! | `calendar` | when a schedule is due, and which backups it keeps |
//!
//! All functions block, some of them for hours.

#![forbid(unsafe_code)]

pub mod calendar;
mod error;
mod id;
mod index;
mod lock;
mod pack;
mod parallel;
mod prune;
mod reader;
mod repository;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;
mod tree;
mod verify;
mod writer;

pub use error::Error;
pub use godwit_backup_crypto::MasterKey;
pub use id::Id;
pub use prune::Pruned;
pub use reader::Reader;
pub use repository::Repository;
pub use snapshot::Snapshot;
pub use store::{Location, Retries, S3Credentials};
pub use tree::StoredFile;
pub use verify::Verified;
pub use writer::{Chunk, DiskPlan, Parent, Source, Writer, WrittenDisk, chunk_bytes};

/// Receives the bytes that are done, and the total.
pub type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);
