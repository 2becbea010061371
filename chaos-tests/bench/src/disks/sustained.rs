//! Minutes of unthrottled writes: a healthy replica must stay in sync, without long stalls.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::super::nodes::LONG;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Row};
use super::cluster::{Nodes, membership};
use super::io::without_errors;
use super::{IDLE, Shape, require_space, single};

/// The names and options of `blk-bench` workloads.
pub(super) const SEQUENTIAL: (&str, &str) = ("sequential", "op:write,block:128K,depth:4,unique:on");
pub(super) const RANDOM: (&str, &str) = ("random", "op:randwrite,depth:4,unique:on");

pub(super) fn sequential(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, SEQUENTIAL)
}

pub(super) fn random(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, RANDOM)
}

fn measure(bench: &Bench, (name, load): (&str, &str)) -> Result<Vec<Row>, BenchError> {
    let (seconds, mib) = (
        bench.repeats(15, 600) as u64,
        bench.repeats(256, 8192) as u64,
    );
    require_space(bench.folder.path(), 2 * mib)?;
    let cmdline = format!("{IDLE} blk-bench={load},size:{mib}M,for:{}", seconds * 1000);
    let time = Duration::from_secs(seconds);
    let (one, _) = turn(bench, 1, &cmdline, time)?;
    let (two, drops) = turn(bench, 2, &cmdline, time)?;
    let what = |figure| {
        format!("{seconds} s of {name} writes within {mib} MiB of 1 TiB, 2 replicas: {figure}")
    };
    let mut rows = vec![Row::new(
        what("replicas dropped"),
        "count",
        &single(drops.into()),
        Aim::AtMost(0.0),
    )];
    for (figure, key, divisor, unit, aim) in [
        (
            "longest request",
            "max_ns",
            1e6,
            "ms",
            Aim::AtMostOfPeer(2.0),
        ),
        ("99th percentile", "p99_ns", 1e6, "ms", Aim::Nothing),
        ("throughput", "mb_s", 1.0, "MB/s", Aim::Nothing),
    ] {
        let value = |line| number(line, key).map(|value| single(value / divisor));
        rows.push(
            Row::new(what(figure), unit, &value(&two)?, aim).beside("1 replica", &value(&one)?),
        );
    }
    Ok(rows)
}

/// Returns the guest's report, and how often a replica has left the in-sync set.
fn turn(
    bench: &Bench,
    replicas: usize,
    cmdline: &str,
    time: Duration,
) -> Result<(String, u32), BenchError> {
    let nodes = Nodes::new(bench)?;
    nodes.create_volume("data", Shape::large(0), replicas)?;
    nodes.settle();
    let (mut before, mut drops) = (nodes.until_in_sync("data", replicas)?, 0);
    let vm = nodes.start("writer", Some("data"), cmdline)?;
    let deadline = Instant::now() + time + LONG;
    while Instant::now() < deadline {
        sleep(Duration::from_secs(1));
        let (report, now) = (vm.printed("blk-bench"), nodes.replication("data")?);
        if before["state"] == "in-sync" && membership(&now) != membership(&before) {
            eprintln!("bench: a replica was dropped: {}", now["replicas"]);
            drops += 1;
        }
        before = now;
        if let Some(report) = report {
            return Ok((without_errors(report)?, drops));
        }
    }
    let (line, key) = (vm.printed("").unwrap_or_default(), "blk-bench".into());
    Err(BenchError::Report { line, key })
}
