//! Chaos testing of a whole cluster.
//!
//! A [scenario] is a list of operations and faults, read from a file or drawn from a seed. [`local`] runs one on a
//! throwaway cluster, and [`cluster`] runs a harmless one on an existing cluster. The VMs are *canaries*: the built-in
//! guest, which verifies its memory and numbers its disk writes. Everything that happens goes into a [journal], from
//! which the [report] is built.

mod backups;
mod ca;
pub mod canary;
pub mod canary_disk;
mod checks;
mod claims;
pub mod cluster;
mod console;
mod copies;
mod create;
mod damage;
mod data_disks;
mod echo;
mod faults;
pub mod generate;
mod ha_pause;
mod history;
mod hook;
mod hot_plug;
mod images;
pub mod journal;
pub mod ledger;
pub mod local;
mod maintenance;
pub mod observer;
mod operations;
mod orphans;
pub mod outages;
mod plan;
mod pool_files;
mod preflight;
mod probe;
mod project;
mod replica_files;
mod replicas;
pub mod report;
mod rescue;
mod retained;
mod rot;
pub mod scenario;
pub mod shrink;
mod spare_disk;
mod standby;
mod workload;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use godwit_proto::api::Guest;

/// The data behind this crate's locks is only appended to, so it stays usable after a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The name of the node that a VM is on; empty if there is none.
fn host(vm: &Guest) -> &str {
    vm.node.as_ref().map_or("", |node| &node.name)
}

fn unix_time() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}
