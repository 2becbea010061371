//! Subject `emulate`: guests on the software processor, beside QEMU's own emulator (TCG).
//!
//! Processor time of the whole process counts, not the clock: other load on the machine comes and goes.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use godwit_chaos_tests::nested::image::write_guest;

use super::program::{Program, number};
use super::{Aim, Bench, BenchError, Document, Peer, Row, Samples, image, rounds};

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);

/// The parts, by name.
const PARTS: [Part; 3] = [
    ("stock Debian", debian),
    ("the built-in guest", built_in_guest),
    ("demo", demo),
];

const PEER: &str = "qemu -accel tcg";
/// Longer than an emulator takes for a step on a busy machine.
const PATIENCE: Duration = Duration::from_secs(300);
const MEMORY_MIB: u32 = 512;
/// What `nested/guest-init.sh` says when a step is done, what that is, and what is aimed at.
const STEPS: [(&str, &str, f64); 5] = [
    ("L2-READY", "Debian 6.12, power-on to /init", 0.7),
    ("L2-FILLED", "64 MiB of /dev/urandom", 1.0),
    ("L2-SUMMED", "sha256sum of 64 MiB", 1.0),
    ("L2-COUNTED", "shell loop, 100,000 iterations", 1.0),
    ("L2-COPIED", "copy 64 MiB, 30 times", 1.0),
];

/// The names of the parts.
pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}

fn godwit(bench: &Bench, cpus: u32, cmdline: &str) -> Command {
    let mut command = Command::new(&bench.godwit);
    command.args(["run", "--processor", "software", "--cmdline", cmdline]);
    command.args([
        "--memory",
        &format!("{MEMORY_MIB}M"),
        "--cpus",
        &cpus.to_string(),
    ]);
    command
}

fn qemu(peer: &Peer, kernel: &Path, cmdline: &str) -> Command {
    let mut command = peer.command();
    command
        .args(["-accel", "tcg", "-cpu", "Nehalem", "-M", "q35", "-smp", "1"])
        .args([
            "-nodefaults",
            "-no-user-config",
            "-display",
            "none",
            "-no-reboot",
        ])
        .args(["-serial", "stdio", "-m", &MEMORY_MIB.to_string()])
        .arg("-kernel")
        .arg(kernel)
        .args(["-append", cmdline]);
    command
}

/// What each step took of the processor, seconds.
fn steps(mut program: Program) -> Result<Vec<f64>, BenchError> {
    let mut before = 0.0;
    STEPS
        .iter()
        .map(|(line, ..)| {
            program.line(line, PATIENCE)?;
            let now = program.processor_seconds()?;
            Ok(now - std::mem::replace(&mut before, now))
        })
        .collect()
}

fn debian(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let Some((peer, assets)) = bench
        .peer
        .as_ref()
        .and_then(|peer| Some((peer, peer.assets()?)))
    else {
        return Err(BenchError::Peer("cannot download a Debian kernel".into()));
    };
    let assets = assets.clone().with_newer_kernel();
    let assets = &assets.map_err(|error| BenchError::Peer(error.to_string()))?;
    let initrd = bench.file("initrd");
    write_guest(assets, None, &initrd)
        .map_err(|error| BenchError::Peer(format!("no initramfs: {error}")))?;
    let cmdline = "console=ttyS0 quiet panic=-1 mitigations=off l2=compute l2net=10.77.0";
    let mut samples = vec![(Samples::new(), Samples::new()); STEPS.len()];
    rounds(bench.repeats(1, 5), PATIENCE * 2, || {
        let mut command = godwit(bench, 1, cmdline);
        command
            .arg("--kernel")
            .arg(assets.kernel())
            .arg("--initrd")
            .arg(&initrd);
        let ours = steps(Program::start("godwit", &mut command)?)?;
        let mut command = qemu(peer, assets.kernel(), cmdline);
        command.arg("-initrd").arg(&initrd);
        let theirs = steps(Program::start("qemu", &mut command)?)?;
        for ((samples, ours), theirs) in samples.iter_mut().zip(ours).zip(theirs) {
            samples.0.push(ours);
            samples.1.push(theirs);
        }
        Ok(())
    })?;
    let mut rows: Vec<_> = STEPS
        .iter()
        .zip(&samples)
        .map(|((_, what, aim), (ours, theirs))| {
            Row::new(*what, "s", ours, Aim::AtMostOfPeer(*aim)).beside(PEER, theirs)
        })
        .collect();
    // By the clock: whether two processors are quicker than one.
    let mut gain = Samples::new();
    rounds(bench.repeats(1, 5), PATIENCE, || {
        let mut command = godwit(bench, 2, &cmdline.replace("compute", "parallel"));
        command
            .arg("--kernel")
            .arg(assets.kernel())
            .arg("--initrd")
            .arg(&initrd);
        let mut program = Program::start("godwit", &mut command)?;
        let (begun, _) = program.line("L2-BEGUN", PATIENCE)?;
        let (one, _) = program.line("L2-SERIAL", PATIENCE)?;
        let (both, _) = program.line("L2-PARALLEL", PATIENCE)?;
        gain.push((one - begun).as_secs_f64() / (both - one).as_secs_f64());
        Ok(())
    })?;
    let row = Row::new(
        "two concurrent sha256sum, 2 vCPUs",
        "x",
        &gain,
        Aim::AtLeast(1.7),
    );
    rows.push(row.note("compared with running them sequentially; needs two idle cores"));
    Ok(rows)
}

/// Pages that the built-in guest dirties in a second of processor time, thousands.
fn dirty_rate(mut program: Program) -> Result<f64, BenchError> {
    const REPORT: &str = "dirty id=0 cpu=0 pages=";
    let mut report = || {
        let (_, line) = program.line(REPORT, PATIENCE)?;
        Ok::<_, BenchError>((number(&line, "pages")?, program.processor_seconds()?))
    };
    let (first, begin) = report()?;
    report()?;
    let (last, end) = report()?;
    Ok((last - first) / (end - begin).max(0.01) / 1e3)
}

fn built_in_guest(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let kernel = image::payload(bench)?;
    let cmdline = "heartbeat=1000 dirty=64M,rate:0 every=1000";
    let (mut ours, mut theirs) = (Samples::new(), Samples::new());
    rounds(bench.repeats(1, 5), PATIENCE, || {
        ours.push(dirty_rate(Program::start(
            "godwit",
            &mut godwit(bench, 1, cmdline),
        )?)?);
        if let Some(peer) = &bench.peer {
            let mut command = qemu(peer, &kernel, cmdline);
            theirs.push(dirty_rate(Program::start("qemu", &mut command)?)?);
        }
        Ok(())
    })?;
    let row = Row::new(
        "dirty rate, thousands of pages",
        "/s",
        &ours,
        Aim::AtLeastOfPeer(2.0),
    );
    Ok(vec![row.beside(PEER, &theirs)])
}

fn demo(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mut took = Samples::new();
    rounds(bench.repeats(1, 5), PATIENCE, || {
        let begun = Instant::now();
        let mut command = Command::new(&bench.godwit);
        command.args(["demo", "--processor", "software"]);
        Program::start("godwit demo", &mut command)?.finish(PATIENCE)?;
        took.push(begun.elapsed().as_secs_f64());
        Ok(())
    })?;
    let row = Row::new("godwit demo, total time", "s", &took, Aim::AtMost(30.0));
    Ok(vec![row.note("fails if any invariant is violated")])
}
