//! Synchronous replication of volumes. `docs/spec/replication.md` has the rules.
//!
//! | module | job |
//! |---|---|
//! | [`rules`] | the writer and the replica, without threads, sockets or a clock |
//! | `mirror` | runs a writer for a guest's disk, or for a volume without a VM |
//! | `link`, `server`, `session`, `wire` | the two ends of a connection, and its format |
//! | `files`, `writeback` | a replica's data and metadata files |
//! | `watched`, `io_threads` | calls to a primary whose disk may hang |
//! | [`control`] | the daemon's protocol with the process that has those files |
//! | [`idle`] | replaces polls with events while a volume has no I/O |
//! | `simulation` | tests the rules together with the cluster's state, under faults |

#![forbid(unsafe_code)]

pub mod control;
mod direct;
mod files;
pub mod idle;
mod io_threads;
mod link;
mod mirror;
pub mod rules;
mod server;
mod session;
mod silence;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod watched;
mod wire;
mod writeback;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use files::saved::{SavedBlocks, SavedRecord};
pub use mirror::{Host, Mirror, Start};
pub use server::ReplicaProcess;
pub use writeback::Writeback;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
