//! Subject `hot-plug`: how soon a guest sees an added device, what the balloon saves, and what both cost a VM that uses neither.
//!
//! `GODWIT_BENCH_IMAGE` names the Debian image for the first two parts, which share one boot.

mod balloon;
mod cluster;
mod debian_disk;
mod debian_vm;
mod latency;
mod overhead;
mod qemu;
mod watcher;

use self::debian_vm::DebianVm;
use super::{Bench, Document, cloud};

const LATENCY: &str = "latency";
const BALLOON: &str = "balloon";
const OVERHEAD: &str = "overhead";

/// The Debian guest's memory at its start, under both VMMs. It starts with one vCPU.
const MEMORY_MIB: u64 = 2048;
/// Its maxima, which leave space for every addition of the part `latency`.
const MAX_MEMORY_MIB: u64 = 3072;
const MAX_VCPUS: u64 = 8;
/// One memory block of Linux, which comes online with a single event.
const ADDED_MEMORY_MIB: u64 = 128;
const ADDED_DISK_MIB: u64 = 16;

pub(super) fn parts() -> Vec<&'static str> {
    vec![LATENCY, BALLOON, OVERHEAD]
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    if let Some(image) = cloud::image() {
        let mut booted = None;
        document.add(bench, LATENCY, |bench| {
            let mut vm = DebianVm::start(bench, &image)?;
            let rows = latency::measure(bench, &mut vm)?;
            booted = Some(vm);
            Ok(rows)
        });
        document.add(bench, BALLOON, move |bench| {
            let vm = if let Some(vm) = booted {
                vm.remove_additions()?;
                vm
            } else {
                let mut vm = DebianVm::start(bench, &image)?;
                vm.watcher.await_boot()?;
                vm
            };
            balloon::measure(vm)
        });
    } else {
        eprintln!("bench: skipping {LATENCY} and {BALLOON}: GODWIT_BENCH_IMAGE is not set");
    }
    document.add(bench, OVERHEAD, overhead::measure);
}
