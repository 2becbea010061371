//! What hot plug, the balloon and the watchdog cost the idle built-in guest, which uses none of them.
//!
//! Each round creates a new VM on two nodes with these options on, one with them off, and one with the binary of `--baseline`.
//! A target is met if the median does not exceed the largest value of what it is compared with. The downtime is that of the
//! migration report.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::super::nodes::SHORT;
use super::super::{Aim, Bench, BenchError, Program, Row, Samples, overhead};
use super::cluster::{Cluster, guest_memory_mib, missing};

const CREATE: &str = "vm create idle --memory 1G --cmdline heartbeat=1000 --no-start";
const OFF: &str = " --hot-plug off --balloon off --watchdog off";
/// The resolution of the start time.
const POLL: Duration = Duration::from_micros(500);
/// The guest's first output comes before it has finished booting.
const BOOT_TIME: Duration = Duration::from_secs(1);
/// The quantities and their units, in the order of [`sample`].
const QUANTITIES: [(&str, &str); 4] = [
    ("`vm start` to first serial output", "ms"),
    ("downtime of an idle 1 GiB VM", "ms"),
    ("idle memory overhead (PSS)", "MiB"),
    ("host memory for the idle guest's own memory", "MiB"),
];

/// One way to create the VM, and its measurements.
struct Variant<'a> {
    name: &'static str,
    cluster: &'a Cluster,
    options: &'static str,
    samples: [Samples; 4],
}

pub(super) fn measure(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let two_nodes = |program: &Path| {
        let mut cluster = Cluster::new(bench, program, "auto")?;
        cluster.add_second_node().map(|()| cluster)
    };
    let current = two_nodes(&bench.godwit)?;
    let earlier = bench.baseline.as_deref().map(two_nodes).transpose()?;
    let mut variants = vec![
        Variant::new("options on", &current, ""),
        Variant::new("options off", &current, OFF),
    ];
    if let Some(earlier) = &earlier {
        variants.push(Variant::new("the `--baseline` binary", earlier, ""));
    }
    for _ in 0..bench.repeats(3, 7) {
        for variant in &mut variants {
            let values = sample(variant.cluster, variant.options)?;
            for (samples, value) in variant.samples.iter_mut().zip(values) {
                samples.push(value);
            }
        }
    }
    let mut rows = Vec::new();
    for quantity in 0..QUANTITIES.len() {
        for (index, variant) in variants.iter().enumerate() {
            let baselines = variants[index + 1..].iter();
            rows.extend(baselines.map(|baseline| variant.row(quantity, baseline)));
        }
    }
    Ok(rows)
}

impl<'a> Variant<'a> {
    fn new(name: &'static str, cluster: &'a Cluster, options: &'static str) -> Self {
        Self {
            name,
            cluster,
            options,
            samples: Default::default(),
        }
    }

    fn row(&self, quantity: usize, baseline: &Self) -> Row {
        let (what, unit) = QUANTITIES[quantity];
        let (ours, theirs) = (&self.samples[quantity], &baseline.samples[quantity]);
        // Rounded, because the table prints every digit of a target.
        let aim = theirs.spread().map_or(Aim::Nothing, |[_, largest]| {
            Aim::AtMost((largest * 100.0).ceil() / 100.0)
        });
        Row::new(format!("{what}, {}", self.name), unit, ours, aim).beside(baseline.name, theirs)
    }
}

/// Creates, starts, migrates and deletes a VM.
fn sample(cluster: &Cluster, options: &str) -> Result<[f64; 4], BenchError> {
    let created = cluster.run(&format!("{CREATE}{options}"))?;
    let id = created["id"]
        .as_str()
        .ok_or_else(|| missing(&created, "id"))?;
    let start_ms = start(cluster, id)?.as_secs_f64() * 1e3;

    sleep(BOOT_TIME);
    let process = cluster.vm_process()?;
    let (overhead_mib, guest_mib) = (overhead::mib(process)?, guest_memory_mib(process)?);

    let report = cluster.migrate("idle")?;
    let downtime_ms = report["blackout"]["total_ms"].as_f64();
    let downtime_ms = downtime_ms.ok_or_else(|| missing(&report, "downtime"))?;

    cluster.run("vm stop idle --force")?;
    cluster.run("vm delete idle")?;
    Ok([start_ms, downtime_ms, overhead_mib, guest_mib])
}

/// The time from before the CLI is started until the VM's serial log has content. A console could attach only after the start.
fn start(cluster: &Cluster, id: &str) -> Result<Duration, BenchError> {
    let (nodes, prefix) = (cluster.lab.data_dirs(), id.replace('-', ""));
    let mut command = cluster.command("vm start idle");
    let began = Instant::now();
    let mut cli = Program::start("godwit vm start", &mut command)?;
    while !has_output(&nodes, &prefix) {
        if began.elapsed() > SHORT {
            return Err(cli.not_seen("serial output"));
        }
        sleep(POLL);
    }
    let time = began.elapsed();
    cli.finish(SHORT).map(|()| time)
}

/// Whether a VM process whose directory begins with `prefix` has written to its serial log.
fn has_output(nodes: &[PathBuf], prefix: &str) -> bool {
    let lists = nodes
        .iter()
        .flat_map(|dir| fs::read_dir(dir.join("guests")));
    lists.flatten().flatten().any(|process| {
        process.file_name().to_string_lossy().starts_with(prefix)
            && fs::metadata(process.path().join("serial.log")).is_ok_and(|log| log.len() > 0)
    })
}
