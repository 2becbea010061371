//! One daemon: how soon it is ready, what it takes while nothing happens, how fast its API answers.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use godwit_client::Call;
use godwit_proto::api::{Cordon, Node};

use super::disk;
use super::nodes::{Leases, Nodes};
use super::process::{busy, resident_mib};
use crate::{Aim, Bench, BenchError, Row, Samples, godwit, rounds};

/// For how long nothing happens.
const IDLE: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_micros(500);
/// Longer than a start takes.
const LONG: Duration = Duration::from_secs(30);

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let program = godwit::program()?;
    let mut nodes = Nodes::start(&program, 3, Leases::Default)?;
    let (mut ready, mut idle, mut memory) = (Samples::new(), Samples::new(), Samples::new());
    rounds(bench.repeats(5, 20), Duration::from_secs(120), || {
        nodes.kill(2);
        let begin = Instant::now();
        nodes.spawn(2)?;
        ready.push_ms(until_ready(&nodes, 2, begin)?);
        Ok(())
    })?;
    let daemon = nodes.daemon(0).ok_or_else(|| gone("the first daemon"))?;
    rounds(bench.repeats(2, 6), Duration::from_secs(120), || {
        let before = busy(daemon)?;
        let begin = Instant::now();
        thread::sleep(IDLE);
        let share = (busy(daemon)? - before).as_secs_f64() / begin.elapsed().as_secs_f64();
        idle.push(share * 100.0);
        memory.push(resident_mib(daemon)?);
        Ok(())
    })?;
    let mut rows = vec![
        Row::new("daemon, start to ready", "ms", &ready, Aim::AtMost(300.0)),
        Row::new(
            "leader daemon, idle CPU usage",
            "% of a core",
            &idle,
            Aim::AtMost(1.0),
        )
        .note("three nodes, no VMs"),
        Row::new(
            "leader daemon, memory",
            "MiB resident",
            &memory,
            Aim::AtMost(60.0),
        ),
    ];
    rows.extend(api(bench, &nodes)?);
    Ok(rows)
}

fn api(bench: &Bench, nodes: &Nodes) -> Result<Vec<Row>, BenchError> {
    let (mut reads, mut writes, mut sync) = (Samples::new(), Samples::new(), Samples::new());
    let client = nodes.client(0);
    let (reads_each, writes_each) = (bench.repeats(500, 2000), bench.repeats(100, 400));
    rounds(bench.repeats(3, 5), Duration::from_secs(240), || {
        let disk = disk::sync(nodes.folder(), 200)?;
        sync.extend(disk.median().map(|us| 5.0 * us / 1e3));
        let read = timed(reads_each, |_| client.list::<Node>())?;
        reads.extend(read.quantile(0.99));
        let write = timed(writes_each, |turn| match turn % 2 {
            0 => client.cordon_node("node-2", &Cordon::default()),
            _ => client.uncordon_node("node-2"),
        })?;
        writes.extend(write.quantile(0.99));
        Ok(())
    })?;
    let read = Row::new(
        "API, linearizable read, p99",
        "ms",
        &reads,
        Aim::AtMost(5.0),
    );
    let write = Row::new("API, write, p99", "ms", &writes, Aim::AtMostOfPeer(1.0));
    Ok(vec![
        read.note("GET /v1/nodes on the leader's socket, one client"),
        write
            .beside("five fdatasyncs", &sync)
            .note("cordon and uncordon, one client, three voters on one disk"),
    ])
}

/// Milliseconds of `count` requests, one after the other.
fn timed<T>(count: usize, request: impl Fn(usize) -> Call<T>) -> Result<Samples, BenchError> {
    let mut times = Samples::new();
    for turn in 0..count {
        // An idempotency key would add its record to each commit.
        let call = request(turn).idempotency_key(None).raw();
        let begin = Instant::now();
        call.wait()?;
        times.push_ms(begin.elapsed());
    }
    Ok(times)
}

fn until_ready(nodes: &Nodes, index: usize, begin: Instant) -> Result<Duration, BenchError> {
    let readiness = nodes.client(index).readiness();
    while begin.elapsed() < LONG {
        if readiness.wait().is_ok_and(|node| node.ready) {
            return Ok(begin.elapsed());
        }
        thread::sleep(POLL);
    }
    Err(gone("readiness"))
}

fn gone(what: &str) -> BenchError {
    BenchError::System {
        doing: format!("find {what}"),
        source: io::ErrorKind::NotFound.into(),
    }
}
