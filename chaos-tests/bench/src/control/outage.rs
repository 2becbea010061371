//! All voters stand still: guests that need no lease, or keep one on a disk, do not notice.

use std::fs;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Signal, kill_process};

use super::nodes::{Leases, Nodes};
use super::system;
use crate::{Aim, Bench, BenchError, Row, Samples, godwit};

/// The guest says something so often, ms.
const BEAT_MS: u64 = 20;
/// A guest that is silent for longer has stood still: a machine that is busy takes the processor away for less.
const PAUSE: Duration = Duration::from_secs(1);
/// How often is looked whether it said anything.
const LOOK: Duration = Duration::from_millis(50);
const GUESTS: [(&str, &[&str]); 2] = [
    ("local", &["--failover", "never"]),
    ("shared", &["--failover", "restart", "--disk", "root"]),
];

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let program = godwit::program()?;
    let nodes = Nodes::start(&program, 3, Leases::Fast)?;
    let pool = nodes.folder().join("pool");
    fs::create_dir(&pool).map_err(system("create a pool"))?;
    let path = pool.to_string_lossy();
    nodes.ask(
        0,
        &[
            "pool", "create", "pool", "--kind", "shared", "--path", &path,
        ],
    )?;
    nodes.ask(
        0,
        &[
            "volume", "create", "root", "--pool", "pool", "--size", "16M",
        ],
    )?;
    let words = format!("heartbeat={BEAT_MS} check=8M,rate:2000,verify:20000");
    for (name, more) in GUESTS {
        let guest = ["vm", "create", name, "--memory", "64M", "--cmdline", &words];
        // Nodes look at a new pool within seconds.
        nodes.wait("the VM is placed", |nodes| {
            nodes.ask(0, &[&guest[..], more].concat()).ok()
        })?;
        nodes.wait("the VM is running", |nodes| nodes.runs_on(0, name))?;
    }
    let length = Duration::from_secs(if bench.quick { 20 } else { 60 });
    let logs: Vec<PathBuf> = (0..3)
        .flat_map(|index| nodes.guests(index))
        .map(|dir| dir.join("serial.log"))
        .collect();
    for index in 0..3 {
        if let Some(daemon) = nodes.daemon(index) {
            kill_process(daemon, Signal::STOP)
                .map_err(|error| system("stop a daemon")(error.into()))?;
        }
    }
    let (pauses, longest) = watch(&logs, length)?;
    let (mut paused, mut worst) = (Samples::new(), Samples::new());
    for (count, longest) in pauses.into_iter().zip(longest) {
        paused.push(count);
        worst.push_ms(longest);
    }
    let note = format!(
        "{} VMs, one needs no lease, one has a disk lease; all daemons stopped for {} s, 3 s leases",
        logs.len(),
        length.as_secs()
    );
    Ok(vec![
        Row::new(
            "all voters stopped: VM pauses",
            "",
            &paused,
            Aim::AtMost(0.0),
        )
        .note(note),
        Row::new(
            "all voters stopped: longest guest heartbeat gap",
            "ms",
            &worst,
            Aim::Nothing,
        )
        .note(format!(
            "heartbeat every {BEAT_MS} ms, sampled every {} ms",
            LOOK.as_millis()
        )),
    ])
}

/// How often each guest was silent for too long, and its longest silence.
fn watch(logs: &[PathBuf], length: Duration) -> Result<(Vec<f64>, Vec<Duration>), BenchError> {
    let said = |log: &PathBuf| fs::metadata(log).map(|found| found.len());
    let begin = Instant::now();
    let mut pauses = vec![0.0; logs.len()];
    let mut longest = vec![Duration::ZERO; logs.len()];
    let mut last = vec![(0, begin, false); logs.len()];
    while begin.elapsed() < length {
        thread::sleep(LOOK);
        for (index, log) in logs.iter().enumerate() {
            let now = said(log).map_err(system("read a VM's output"))?;
            let (before, since, is_paused) = &mut last[index];
            longest[index] = longest[index].max(since.elapsed());
            if now != *before {
                (*before, *since, *is_paused) = (now, Instant::now(), false);
            } else if since.elapsed() > PAUSE && !std::mem::replace(is_paused, true) {
                pauses[index] += 1.0;
            }
        }
    }
    Ok((pauses, longest))
}
