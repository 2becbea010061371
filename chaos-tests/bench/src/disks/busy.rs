//! Migrations of a VM that writes to its local disk as fast as it can.
//!
//! The disk has no holes: the time to skip them would count as idle time, and flatter the ratio.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::super::migrate::End;
use super::super::nodes::SHORT;
use super::super::{Aim, Bench, BenchError, Row, Samples, chain};
use super::cluster::{Nodes, Storage, TMPFS};
use super::qemu::{MIRROR, Mirror};
use super::{IDLE, Shape, require_space};

/// The names and options of `blk-bench` workloads.
const SEQUENTIAL: (&str, &str) = ("sequential", "op:write,block:128K,depth:4,unique:on");
const RANDOM: (&str, &str) = ("random", "op:randwrite,depth:4,unique:on");
/// Lets the guest build up unsynced data.
const WARM_UP: Duration = Duration::from_secs(1);
/// The default of `vm migrate`.
const DOWNTIME_LIMIT_MS: f64 = 300.0;

/// The disks are in memory, and a link of 1 Gb/s is the bottleneck.
pub(super) fn on_fast_disks(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mib = bench.repeats(128, 1024) as u64;
    require_space(Path::new(TMPFS), 2 * mib)?;
    Setup { bench, mib }.measure("in memory, 1 Gb/s")
}

struct Setup<'a> {
    bench: &'a Bench,
    mib: u64,
}

/// The migrations of one contender under one load.
#[derive(Default)]
struct Results {
    seconds: Samples,
    downtimes_ms: Samples,
    failures: u32,
}

impl Results {
    /// A migration that does not complete is a result, and not a failure of the benchmark.
    fn fail(&mut self, error: &BenchError) {
        eprintln!("bench: a migration did not complete: {}", chain(error));
        self.failures += 1;
    }
}

impl Setup<'_> {
    fn measure(&self, place: &str) -> Result<Vec<Row>, BenchError> {
        let mut idle = Results::default();
        let mut loads = [SEQUENTIAL, RANDOM].map(|load| (load, <[Results; 3]>::default()));
        for _ in 0..self.bench.turns(3) {
            self.godwit(1, IDLE, &mut idle)?;
            for ((name, load), [copied, replicated, qemu]) in &mut loads {
                eprintln!("bench: migrating under {name} writes");
                let cmdline = format!("{IDLE} blk-bench={load},for:3600000");
                self.godwit(1, &cmdline, copied)?;
                self.qemu(&cmdline, qemu)?;
                self.godwit(2, &cmdline, replicated)?;
            }
        }
        let mut rows = Vec::new();
        for ((name, _), [copied, replicated, qemu]) in &loads {
            let row = |figure: &str, unit, samples: &Samples, aim| {
                let what = format!(
                    "migration of {} MiB {place}, {name} writes: {figure}",
                    self.mib
                );
                Row::new(what, unit, samples, aim)
            };
            let time = |factor| row("time", "s", &copied.seconds, Aim::AtMostOfPeer(factor));
            let failures = Samples::from_iter([f64::from(copied.failures + replicated.failures)]);
            rows.extend([
                row("not completed", "count", &failures, Aim::AtMost(0.0)),
                time(2.5).beside("idle VM", &idle.seconds),
                match qemu.failures {
                    0 => time(1.0),
                    count => time(1.0).note(format!("QEMU did not complete {count} runs")),
                }
                .beside(MIRROR, &qemu.seconds),
                row(
                    "time to a replica's node",
                    "s",
                    &replicated.seconds,
                    Aim::Nothing,
                ),
            ]);
            for (figure, results) in [
                ("longest downtime", copied),
                ("longest downtime to a replica's node", replicated),
            ] {
                let longest = Samples::from_iter(results.downtimes_ms.quantile(1.0));
                rows.push(row(figure, "ms", &longest, Aim::AtMost(DOWNTIME_LIMIT_MS)));
            }
        }
        Ok(rows)
    }

    fn godwit(
        &self,
        replicas: usize,
        cmdline: &str,
        results: &mut Results,
    ) -> Result<(), BenchError> {
        let nodes = Nodes::on(self.bench, Storage::Memory)?;
        nodes.create_volume("data", Shape::full(self.mib), replicas)?;
        nodes.settle();
        nodes.limit_link()?;
        let mut vm = nodes.start("writer", Some("data"), cmdline)?;
        vm.last_line("heartbeat")?;
        sleep(WARM_UP);
        // The guest would be idle.
        if let Some(line) = vm.printed("error") {
            return Err(BenchError::missing(line, "running workload"));
        }
        match vm.migrate() {
            Ok(time) => {
                eprintln!("bench: Godwit, {replicas} replicas: {time:.1?}");
                results.seconds.push(time.as_secs_f64());
                results.downtimes_ms.push(vm.downtime_ms()?);
            }
            Err(error) => results.fail(&error),
        }
        Ok(())
    }

    fn qemu(&self, cmdline: &str, results: &mut Results) -> Result<(), BenchError> {
        let nodes = Nodes::on(self.bench, Storage::Memory)?;
        let Some(mirror) = Mirror::new(self.bench, &nodes, Shape::full(self.mib), &[End::Source])?
        else {
            return Ok(());
        };
        mirror.clear(End::Target)?;
        nodes.settle();
        nodes.limit_link()?;
        let mut source = mirror.start(End::Source, cmdline)?;
        source.boot()?;
        source.program.line("heartbeat", SHORT)?;
        sleep(WARM_UP);
        let started = Instant::now();
        match mirror.migrate(&mut source, cmdline, "write-blocking") {
            Ok(_target) => results.seconds.push(started.elapsed().as_secs_f64()),
            Err(error) => results.fail(&error),
        }
        Ok(())
    }
}
