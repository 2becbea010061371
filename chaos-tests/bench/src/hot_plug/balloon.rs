//! What free page reporting returns to the host, and what it saves a migration.
//!
//! The guest fills its available memory with incompressible data and migrates. It then frees memory in two steps, and migrates
//! back. The source of the first migration retains nothing, so the second one cannot reuse its pages.

use std::thread::sleep;
use std::time::Duration;

use super::super::{Aim, BenchError, Row, Samples};
use super::MEMORY_MIB;
use super::cluster::guest_memory_mib;
use super::debian_vm::DebianVm;

/// Linux spreads its reports over about this time (`mm/page_reporting.c`).
const REPORTING_TIME: Duration = Duration::from_secs(30);
const GIB_IN_MIB: u64 = 1024;

pub(super) fn measure(mut vm: DebianVm) -> Result<Vec<Row>, BenchError> {
    vm.cluster.add_second_node()?;
    vm.watcher.request("fill")?;
    let sent_before = vm.migrate()?;

    let process = vm.cluster.vm_process()?;
    let used_before = guest_memory_mib(process)?;
    free(&mut vm, GIB_IN_MIB)?;
    let used_after = guest_memory_mib(process)?;

    free(&mut vm, MEMORY_MIB * 3 / 4 - GIB_IN_MIB)?;
    let sent_after = vm.migrate()?;

    let seconds = REPORTING_TIME.as_secs();
    Ok(vec![
        Row::new(
            format!("host memory returned {seconds} s after the guest frees 1 GiB"),
            "GiB",
            &single((used_before - used_after) / GIB_IN_MIB as f64),
            Aim::AtLeast(0.9),
        )
        .note(format!("from {used_before:.0} MiB to {used_after:.0} MiB")),
        Row::new(
            format!(
                "sent by a migration {seconds} s after the guest has freed 75% of {MEMORY_MIB} MiB"
            ),
            "MiB",
            &single(sent_after),
            Aim::AtMostOfPeer(0.35),
        )
        .beside("the same VM before", &single(sent_before)),
    ])
}

fn free(vm: &mut DebianVm, mib: u64) -> Result<(), BenchError> {
    vm.watcher.request(&format!("free {mib}"))?;
    sleep(REPORTING_TIME);
    Ok(())
}

fn single(value: f64) -> Samples {
    let mut samples = Samples::new();
    samples.push(value);
    samples
}
