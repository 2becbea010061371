//! Migrations of VMs with local disks. The link is not limited, because it would give all contenders the same time.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::super::migrate::End;
use super::super::nodes::SHORT;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Row, Samples};
use super::cluster::Nodes;
use super::io::{DATA_MIB, FLUSH};
use super::qemu::Mirror;
use super::{IDLE, Shape};

const BLOCK_BYTES: u64 = 64 << 10;
const WRITE_MB_S: u64 = 20;
/// The most blocks that the guest's `blk` workload uses.
const BLOCKS: u64 = 4096;
const BASELINE: &str = "QEMU block mirror and migration, TLS, disk without holes";

/// The target has no replica, so the whole disk is copied.
pub(super) fn with_copy(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let (nodes, mib) = (Nodes::new(bench)?, bench.repeats(512, 2048) as u64);
    nodes.create_volume("data", Shape::large(mib), 1)?;
    let mirror = Mirror::new(bench, &nodes, Shape::full(mib), &[End::Source])?;
    let (stride, rate) = (
        (mib << 20) / BLOCKS,
        (WRITE_MB_S * 1_000_000).div_ceil(BLOCK_BYTES),
    );
    let busy = format!("tick=2000 every=100 blk=block:{BLOCK_BYTES},stride:{stride},rate:{rate}");
    let mut rows = Vec::new();
    for (is_busy, cmdline, keyword) in [
        (false, "tick=10000 heartbeat=100", "heartbeat"),
        (true, &busy, "blk "),
    ] {
        let [mut ours, mut theirs, mut our_rate, mut their_rate] = [const { Samples::new() }; 4];
        let write_rate =
            |from: &str, to: &str| is_busy.then(|| mb_per_second(from, to)).transpose();
        for _ in 0..bench.turns(5) {
            nodes.settle();
            let mut vm = nodes.start("web", Some("data"), cmdline)?;
            let before = vm.last_line(keyword)?;
            ours.push(vm.migrate()?.as_secs_f64());
            our_rate.extend(write_rate(&before, &vm.last_line(keyword)?)?);
            nodes.until_in_sync("data", 1)?;
            vm.delete()?;

            let Some(mirror) = &mirror else { continue };
            mirror.clear(End::Target)?;
            nodes.settle();
            let mut source = mirror.start(End::Source, cmdline)?;
            source.boot()?;
            let (_, before) = source.program.line(keyword, SHORT)?;
            let started = Instant::now();
            let mut target = mirror.migrate(&mut source, cmdline, "background")?;
            theirs.push(started.elapsed().as_secs_f64());
            their_rate.extend(write_rate(
                &before,
                &target.program.line(keyword, SHORT)?.1,
            )?);
        }
        let load = if is_busy {
            format!("writing {WRITE_MB_S} MB/s")
        } else {
            "idle".into()
        };
        let what = |figure| format!("migration with {mib} MiB of data, {load}: {figure}");
        rows.push(
            Row::new(what("time"), "s", &ours, Aim::AtMostOfPeer(0.8)).beside(BASELINE, &theirs),
        );
        if is_busy {
            let aim = Aim::AtLeast(0.9 * WRITE_MB_S as f64);
            rows.push(
                Row::new(what("write rate"), "MB/s", &our_rate, aim).beside(BASELINE, &their_rate),
            );
        }
    }
    Ok(rows)
}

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

/// The write rate between two reports of the guest.
fn mb_per_second(from: &str, to: &str) -> Result<f64, BenchError> {
    let change = |key| Ok::<_, BenchError>(number(to, key)? - number(from, key)?);
    Ok(change("writes")? * BLOCK_BYTES as f64 / change("time_ns")? * 1e3)
}
