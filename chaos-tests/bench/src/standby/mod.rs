//! `--failover standby` against `--failover restart` and QEMU's COLO. Each sample has a new cluster.

mod colo;
mod vm;

use std::thread::sleep;
use std::time::{Duration, Instant};

use godwit_proto::process::StandbyStatus;

use crate::program::number;
use crate::{Aim, Bench, BenchError, Part, Row, Samples};
use vm::{Vm, invalid};

type Rows = Result<Vec<Row>, BenchError>;

pub(super) const PARTS: &[Part] = &[
    ("gap follower", |bench| gap(bench, false)),
    ("gap leader", |bench| gap(bench, true)),
    ("pause", pause),
    ("round trip", round_trip),
    ("speed", speed),
    ("flush", flush),
    ("idle", idle),
];
const MEMORY_MIB: u64 = 1024;
/// Serial output would cause checkpoints.
const QUIET: &str = "heartbeat=600000 every=600000";
const WINDOW: Duration = Duration::from_secs(2);
const BASELINE: &str = "--failover restart";

/// For each figure, its samples with and without a standby.
fn compare<const N: usize>(
    bench: &Bench,
    cmdline: &str,
    figures: impl Fn(&Vm) -> Result<[f64; N], BenchError>,
) -> Result<[[Samples; 2]; N], BenchError> {
    let mut all = [const { [Samples::new(), Samples::new()] }; N];
    for side in [0, 1].repeat(bench.runs()) {
        let vm = Vm::start(bench, cmdline, side == 0, false)?;
        for (samples, value) in all.iter_mut().zip(figures(&vm)?) {
            samples[side].push(value);
        }
        vm.require_unchanged()?;
    }
    Ok(all)
}

/// The row of what a standby adds in each run.
fn added(what: &str, unit: &'static str, [ours, theirs]: &[Samples; 2], most: f64) -> Row {
    let pairs = ours.values().zip(theirs.values());
    let differences = Samples::from_iter(pairs.map(|(with, without)| with - without));
    let usual = theirs.median().unwrap_or_default();
    Row::new(what, unit, &differences, Aim::AtMost(most))
        .note(format!("without a standby: {usual:.2}"))
}

fn gap(bench: &Bench, is_leader: bool) -> Rows {
    let mut gaps = [Samples::new(), Samples::new()];
    for side in [0, 1].repeat(bench.runs()) {
        let vm = Vm::start(bench, QUIET, side == 0, is_leader)?;
        vm.require_unchanged()?;
        let lost = vm.freeze_host();
        vm.echo()?;
        gaps[side].push_ms(lost.elapsed());
    }
    let (role, ratio) = if is_leader {
        ("leader", 0.2)
    } else {
        ("follower", 0.1)
    };
    let what = format!("silent loss of a {role} to the client's next reply");
    Ok(vec![
        Row::new(what, "ms", &gaps[0], Aim::AtMostOfPeer(ratio)).beside(BASELINE, &gaps[1]),
    ])
}

fn pause(bench: &Bench) -> Rows {
    let (mut ours, mut theirs) = (Samples::new(), Samples::new());
    for _ in 0..bench.runs() {
        let vm = Vm::start(bench, QUIET, true, false)?;
        let read = || vm.counters([StandbyStatus::PAUSE_NS, StandbyStatus::CHECKPOINTS]);
        let (before, started) = (read()?, Instant::now());
        // Each reply needs a checkpoint, so they come about as often as COLO's.
        while started.elapsed() < WINDOW {
            vm.echo()?;
            sleep(colo::INTERVAL);
        }
        let after = read()?;
        ours.push((after[0] - before[0]) / (after[1] - before[1]) / 1e6);
        vm.require_unchanged()?;
        drop(vm);
        if let Some(peer) = &bench.peer {
            theirs.push(colo::pause_ms(bench, peer)?);
        }
    }
    let what = "mean pause per checkpoint";
    Ok(vec![
        Row::new(what, "ms", &ours, Aim::AtMostOfPeer(0.2))
            .beside("QEMU COLO", &theirs)
            .note("COLO's VM has no disk or NIC"),
    ])
}

fn round_trip(bench: &Bench) -> Rows {
    let [median, tail] = compare(bench, QUIET, |vm| {
        let mut times = Samples::new();
        for index in 0..200 {
            // Requests meet every phase of the checkpoints.
            sleep(Duration::from_millis(index % 16));
            times.push_ms(vm.echo()?);
        }
        Ok([0.5, 0.99].map(|share| times.quantile(share).unwrap_or_default()))
    })?;
    Ok(vec![
        added("added round-trip time, median", "ms", &median, 5.0),
        added("added round-trip time, p99", "ms", &tail, 25.0),
    ])
}

/// The second workload gets the time that the first, its page faults and the pauses leave. The host's clock times both.
fn speed(bench: &Bench) -> Rows {
    let cmdline = "dirty=128M,rate:12207,entropy:50 dirty=64K every=500";
    let [dirtied, work] = compare(bench, cmdline, |vm| {
        let rate = |id: u32| {
            let begin = format!("dirty id={id} cpu=0 pages=");
            let (before, started) = (number(&vm.next_line(&begin)?, "pages")?, Instant::now());
            sleep(WINDOW * id);
            let after = number(&vm.next_line(&begin)?, "pages")?;
            Ok::<_, BenchError>((after - before) / started.elapsed().as_secs_f64() / 1e6)
        };
        Ok([rate(0)? * 4096.0, rate(1)?])
    })?;
    let what = "guest speed while dirtying 50 MB/s";
    Ok(vec![
        Row::new(what, "M writes/s", &work[0], Aim::AtLeastOfPeer(0.8)).beside(BASELINE, &work[1]),
        Row::new("dirty rate reached", "MB/s", &dirtied[0], Aim::Nothing)
            .beside(BASELINE, &dirtied[1]),
    ])
}

fn flush(bench: &Bench) -> Rows {
    let window = WINDOW.as_millis();
    let cmdline = format!("{QUIET} blk-bench=op:write,flush:on,size:1M,warm-up:4000,for:{window}");
    let [[ours, theirs]] = compare(bench, &cmdline, |vm| {
        let (armed, line) = (Instant::now(), vm.next_line("blk-bench ")?);
        match armed.elapsed() >= WINDOW {
            true => Ok([number(&line, "iops")?]),
            false => Err(invalid("the VM was not ready by the end of the warm-up")),
        }
    })?;
    let what = "4 KiB writes with a flush, two replicas";
    Ok(vec![
        Row::new(what, "1/s", &ours, Aim::AtLeastOfPeer(0.8)).beside(BASELINE, &theirs),
    ])
}

fn idle(bench: &Bench) -> Rows {
    let [cpu, traffic] = compare(bench, QUIET, |vm| {
        sleep(WINDOW / 2);
        let (cpu, bytes, started) = (vm.cpu_seconds(), vm.wire_bytes()?, Instant::now());
        sleep(WINDOW * 2);
        let used = [
            (vm.cpu_seconds() - cpu) * 100.0,
            (vm.wire_bytes()? - bytes) * 8e-6,
        ];
        Ok(used.map(|amount| amount / started.elapsed().as_secs_f64()))
    })?;
    let what = "idle VM: added CPU time of all nodes";
    Ok(vec![
        added(what, "% of a core", &cpu, 3.0),
        added("idle VM: added traffic", "Mb/s", &traffic, 1.0),
    ])
}
