//! Subject `disks`: replicated volumes, in turns with QEMU's mirror.
//!
//! All run the built-in guest with the same workload, on sparse files that begin with incompressible data. Godwit and QEMU use
//! the same directories and network namespaces. Most turns get a new cluster, so that none inherits blocks or marks.

mod busy;
mod cluster;
mod idle;
mod image;
mod io;
mod migration;
mod qemu;
mod snapshots;

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use super::{BenchError, Part, failed};

pub(super) const PARTS: &[Part] = &[
    ("local", io::local),
    ("downtime", migration::to_replica),
    ("busy fast", busy::on_fast_disks),
    ("image", image::first_migration),
    ("scaling", io::scaling),
    ("file systems", io::file_systems),
    ("snapshot", snapshots::cost),
    ("history", snapshots::migration),
    ("idle", idle::cost),
];
const MEMORY_MIB: u64 = 64;
/// Leaves the CPUs to the disk workload.
const IDLE: &str = "tick=10000 heartbeat=1000";

const TIB_IN_MIB: u64 = 1 << 20;

/// The size of a disk, and how much of its start has data.
#[derive(Clone, Copy)]
struct Shape {
    size_mib: u64,
    data_mib: u64,
}

impl Shape {
    /// A sparse disk of 1 TiB.
    const fn large(data_mib: u64) -> Self {
        Self {
            size_mib: TIB_IN_MIB,
            data_mib,
        }
    }

    const fn full(mib: u64) -> Self {
        Self {
            size_mib: mib,
            data_mib: mib,
        }
    }
}

/// Fails unless `dir` has space for `data_mib` and the nodes' own files.
fn require_space(dir: &Path, data_mib: u64) -> Result<(), BenchError> {
    let doing = format!("use {}", dir.display());
    let unusable = failed(&doing);
    let found = rustix::fs::statvfs(dir).map_err(|error| unusable(error.into()))?;
    let (free, needed) = ((found.f_bavail * found.f_frsize) >> 20, data_mib + 2048);
    if free < needed {
        let text = format!("this part needs {needed} MiB, but only {free} MiB are free");
        return Err(unusable(std::io::Error::other(text)));
    }
    Ok(())
}

/// Overwrites the start of a file with incompressible data, and syncs it.
fn fill(path: &Path, mib: u64) -> Result<(), BenchError> {
    let write = || {
        // The data repeats at a distance that is longer than any compressed message.
        let mut data = vec![0; 16 << 20];
        File::open("/dev/urandom")?.read_exact(&mut data)?;
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        for chunk in data.chunks(1 << 20).cycle().take(mib as usize) {
            file.write_all(chunk)?;
        }
        file.sync_all()
    };
    write().map_err(failed("fill a disk"))
}
