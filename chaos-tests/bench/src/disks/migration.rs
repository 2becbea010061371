//! The downtime of a VM with a replicated disk.

use std::thread::sleep;
use std::time::Duration;

use super::super::{Aim, Bench, BenchError, Row, Samples};
use super::cluster::Nodes;
use super::io::{DATA_MIB, FLUSH};
use super::{IDLE, Shape};

/// The target has an in-sync replica.
pub(super) fn to_replica(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::new(bench)?;
    nodes.create_volume("data", Shape::large(DATA_MIB), 2)?;
    let (vm, report) = nodes.benchmark("data", 2, &FLUSH.cmdline(bench))?;
    let flush_ms = FLUSH.result(report)?;
    vm.delete()?;
    nodes.settle();
    let writer = nodes.start(
        "writer",
        Some("data"),
        &format!("{IDLE} blk=size:{DATA_MIB}M,stride:1M,rate:100,flush:8"),
    )?;
    writer.last_line("blk ")?;
    let mut turns = [writer, nodes.start("diskless", None, IDLE)?].map(|vm| (vm, Samples::new()));
    for _ in 0..bench.repeats(3, 21) {
        for (vm, samples) in &mut turns {
            nodes.until_in_sync("data", 2)?;
            // Lets the previous source exit.
            sleep(Duration::from_millis(300));
            vm.migrate()?;
            samples.push(vm.downtime_ms()?);
        }
    }
    let [(_, ours), (_, diskless)] = turns;
    let limit_ms = diskless.median().unwrap_or_default() + flush_ms;
    let aim = Aim::AtMost((limit_ms * 100.0).round() / 100.0);
    let row = Row::new(
        "downtime of a migration to a replica's node, 100 writes/s",
        "ms",
        &ours,
        aim,
    );
    Ok(vec![
        row.beside("VM without a disk", &diskless)
            .note(format!("one write + flush takes {flush_ms:.2} ms")),
    ])
}
