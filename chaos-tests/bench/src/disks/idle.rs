//! What idle HA VMs with a replicated disk each cost on three nodes, against the binary of `--baseline`.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_lab::processes::{self, Process, Role};
use rustix::process::Pid;

use super::super::nodes::LONG;
use super::super::{Aim, Bench, BenchError, Row, Samples, failed};
use super::cluster::Nodes;

const NODES: [&str; 3] = ["a", "b", "c"];
/// By default the built-in guest polls the hot plug controller, where other guests wait for its interrupt.
const CMDLINE: &str = "heartbeat=5000 hot-plug=off";
const CPU: &str = "% of a core";
/// Outlasts the marks of a new replica, because the work that follows a start is not idle cost.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The longest interval of the checks of an idle volume, so that every sample covers the same periodic work.
const PERIOD: Duration = Duration::from_secs(10);
const FIGURES: [(&str, &str, Aim); 6] = [
    ("CPU time", CPU, Aim::AtMostOfPeer(0.25)),
    ("CPU time of daemons", CPU, Aim::Nothing),
    ("CPU time of VM processes", CPU, Aim::Nothing),
    ("CPU time of replica servers", CPU, Aim::Nothing),
    ("memory (PSS)", "MiB", Aim::Nothing),
    (
        "memory of replica servers (PSS)",
        "MiB",
        Aim::AtMostOfPeer(0.5),
    ),
];

type Figures = [Samples; FIGURES.len()];

pub(super) fn cost(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let count = bench.repeats(12, 90);
    let ours = turn(bench, &bench.godwit, count)?;
    let theirs = match &bench.baseline {
        Some(program) => turn(bench, program, count)?,
        None => Figures::default(),
    };
    let samples = ours.iter().zip(&theirs);
    let rows = samples
        .zip(FIGURES)
        .map(|((ours, theirs), (figure, unit, aim))| {
            let what = format!("{count} idle HA VMs: {figure}");
            Row::new(what, unit, ours, aim).beside("--baseline", theirs)
        });
    Ok(rows.collect())
}

/// Starts one cluster, and takes all samples from it.
fn turn(bench: &Bench, program: &Path, count: usize) -> Result<Figures, BenchError> {
    let nodes = Nodes::with(bench, |options| {
        options.program = program.into();
        options.nodes = NODES.map(Into::into).into();
    })?;
    nodes.run("cluster settings --cpu-overcommit 64")?;
    let options = "--memory 32M --huge-pages none --failover restart";
    for (index, node) in (0..count).zip(NODES.iter().cycle()) {
        nodes.run(&format!(
            "volume create d{index} --size 10G --node {node} --replicas 2"
        ))?;
        let line = format!(
            "vm create v{index} --node {node} --disk d{index} {options} --detach --cmdline"
        );
        nodes
            .0
            .godwit(&Vec::from_iter(line.split(' ').chain([CMDLINE])), LONG)?;
    }
    nodes.until("all VMs run", || {
        let list = nodes.run("vm list").ok()?;
        let running = list["items"]
            .as_array()?
            .iter()
            .filter(|vm| vm["state"] == "running");
        (running.count() == count).then_some(())
    })?;
    nodes.until_volumes("all volumes are in sync", |_| true)?;
    sleep(if bench.quick { PERIOD } else { SETTLE_TIME });

    let (all, mut figures) = (processes::below(&nodes.0.directory), Figures::default());
    for _ in 0..bench.repeats(1, 3) {
        for (samples, value) in figures.iter_mut().zip(sample(&all)?) {
            samples.push(value);
        }
    }
    Ok(figures)
}

fn sample(all: &[Process]) -> Result<[f64; FIGURES.len()], BenchError> {
    let read = |figure: fn(&Process) -> Option<f64>| {
        let values = all.iter().map(figure).collect::<Option<Vec<_>>>();
        values.ok_or_else(|| failed("measure a process")(std::io::Error::other("it has exited")))
    };
    let (started, before) = (Instant::now(), read(cpu_seconds)?);
    sleep(PERIOD);
    let (time, after, memory) = (started.elapsed(), read(cpu_seconds)?, read(pss_mib)?);
    let sum = |values: &[f64], role: Option<Role>| -> f64 {
        let chosen = all
            .iter()
            .zip(values)
            .filter(|(one, _)| role.is_none_or(|role| one.role == role));
        chosen.map(|(_, value)| value).sum()
    };
    let cpu = |role| 100.0 * (sum(&after, role) - sum(&before, role)) / time.as_secs_f64();
    let servers = Some(Role::ReplicaServer);
    Ok([
        cpu(None),
        cpu(Some(Role::Daemon)),
        cpu(Some(Role::Vm)),
        cpu(servers),
        sum(&memory, None),
        sum(&memory, servers),
    ])
}

fn cpu_seconds(process: &Process) -> Option<f64> {
    let time = godwit_lab::cpu_time(Pid::from_raw(process.pid)?).ok()?;
    Some(time.as_secs_f64())
}

fn pss_mib(process: &Process) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{}/smaps_rollup", process.pid)).ok()?;
    let kib = text.lines().find_map(|line| line.strip_prefix("Pss:"))?;
    Some(kib.trim_end_matches("kB").trim().parse::<f64>().ok()? / 1024.0)
}
