//! Subject `disks`: replicated volumes, in turns with QEMU's mirror and Ceph RBD.
//!
//! All run the built-in guest with the same workload, on files in one directory that are filled with incompressible data and
//! used through the page cache. Godwit and QEMU use the same two network namespaces.

mod ceph;
mod cluster;
mod io;
mod migration;
mod qemu;
mod resync;

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;

use super::hosts::failed;
use super::{Bench, BenchError, Document, Row};

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);

const PARTS: [Part; 7] = [
    ("flush", io::flush),
    ("writes", io::writes),
    ("link", io::link),
    ("local", io::local),
    ("resync", resync::bytes),
    ("migration", migration::with_copy),
    ("downtime", migration::to_replica),
];
const MEMORY_MIB: u64 = 64;
/// Leaves the CPUs to the disk workload.
const IDLE: &str = "tick=10000 heartbeat=1000";

/// The names of the parts.
pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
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
