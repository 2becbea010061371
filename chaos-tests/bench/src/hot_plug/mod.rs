//! Subject `hot-plug`: how soon a guest sees an added device.
//!
//! `GODWIT_BENCH_IMAGE` names the Debian image.

mod cluster;
mod debian_disk;
mod debian_vm;
mod latency;
mod qemu;
mod watcher;

use self::debian_vm::DebianVm;
use super::{Bench, BenchError, Part, Row};

pub(super) const PARTS: &[Part] = &[("latency", latency)];

/// The Debian guest's memory at its start, under both VMMs. It starts with one vCPU.
const MEMORY_MIB: u64 = 2048;
/// Its maxima, which leave space for every addition of the part `latency`.
const MAX_MEMORY_MIB: u64 = 3072;
const MAX_VCPUS: u64 = 8;
/// One memory block of Linux, which comes online with a single event.
const ADDED_MEMORY_MIB: u64 = 128;
const ADDED_DISK_MIB: u64 = 16;

fn latency(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let Some(image) = std::env::var_os("GODWIT_BENCH_IMAGE") else {
        eprintln!("bench: skipping latency: GODWIT_BENCH_IMAGE is not set");
        return Ok(Vec::new());
    };
    latency::measure(bench, &mut DebianVm::start(bench, image.as_ref())?)
}
