//! The wire bytes of stock Debian with a warm page cache, at 1 Gb/s.
//!
//! Each VMM boots it once, and migrates it back and forth. Both ends open the same file, which stands for a replica.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use godwit_chaos_tests::nested::{assets, external};

use super::super::guests::BenchGuest;
use super::super::nodes::has_kvm_for_linux;
use super::super::{Aim, Bench, BenchError, Row, Samples, failed};
use super::godwit::GodwitProcess;
use super::link::{End, Link, Speed};
use super::qemu::{Channels, QemuProcess, Tuning};
use super::trip::Asked;

const ZSTD: Tuning = Tuning::of(Channels::MultiZstd(2)).with_zstd_level(3);
/// Enough to install Debian, or to boot it on an emulator.
const TIMEOUT: Duration = Duration::from_mins(20);
const READY: &str = "ready";

pub(super) fn files(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, "files", 0.35)
}

pub(super) fn postgres(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, "postgres", 0.6)
}

fn measure(bench: &Bench, workload: &str, share: f64) -> Result<Vec<Row>, BenchError> {
    let peer = bench.peer.as_ref();
    let peer = peer.ok_or_else(|| BenchError::Peer("it is not available".into()))?;
    let (system, link) = (install()?, Link::new(Speed::Gigabit)?);
    let ours = guest(&system, workload, bench.file("godwit.raw"))?;
    let theirs = guest(&system, workload, bench.file("qemu.raw"))?;
    let asked = Asked {
        patience: TIMEOUT,
        ..Asked::default()
    };
    let mut godwit = GodwitProcess::run(bench, &bench.godwit, &link, &ours)?;
    let mut qemu = QemuProcess::run(bench, peer, &link, &theirs, ZSTD)?;
    for program in [&mut godwit.program, &mut qemu.program] {
        program.line(READY, TIMEOUT)?;
    }
    let [mut our_mib, mut their_mib] = [const { Samples::new() }; 2];
    let mut from = End::Source;
    for _ in 0..bench.runs() {
        let to = from.other();
        let sent_mib = || Ok::<_, BenchError>(link.wire_bytes(from)? as f64 / f64::from(1 << 20));
        let before = sent_mib()?;
        let target = GodwitProcess::receive(bench, &bench.godwit, &link, to, &ours)?;
        godwit.migrate(&target, &asked)?;
        godwit = target;
        let between = sent_mib()?;
        let target = QemuProcess::receive(bench, peer, &link, to, &theirs, ZSTD, &asked)?;
        qemu.migrate(ZSTD, &asked)?;
        qemu = target;
        our_mib.push(between - before);
        their_mib.push(sent_mib()? - between);
        for program in [&mut godwit.program, &mut qemu.program] {
            program.line(READY, TIMEOUT)?;
        }
        from = to;
    }
    let what = format!("Debian 13 with 2 GiB, workload {workload}, wire bytes");
    let row = Row::new(what, "MiB", &our_mib, Aim::AtMostOfPeer(share));
    let row = row.beside(ZSTD.name(), &their_mib);
    Ok(vec![match ours.is_emulated {
        true => row.note("both VMMs emulate the CPU"),
        false => row,
    }])
}

/// The directory that `debian.sh` has filled. It stays below the target directory.
fn install() -> Result<PathBuf, BenchError> {
    let unusable = failed("create a directory for Debian");
    let nested = assets::nested_folder().map_err(|error| unusable(std::io::Error::other(error)))?;
    let system = nested.join("bench-debian-v1");
    if !system.join("root.raw").exists() {
        // An interrupted installation may have left it.
        let _ = fs::remove_dir_all(&system);
        fs::create_dir(&system).map_err(unusable)?;
        // No mount may outlive the script, or removing its directory would reach into the host's.
        let mut script = Command::new("unshare");
        script.args(["--mount", "sh", "-c", include_str!("debian.sh")]);
        external::run(script.current_dir(&system), TIMEOUT)?;
    }
    Ok(system)
}

/// A guest with its own copy of the system at `disk`.
fn guest(system: &Path, workload: &str, disk: PathBuf) -> Result<BenchGuest, BenchError> {
    let mut copy = Command::new("cp");
    external::run(copy.arg(system.join("root.raw")).arg(&disk), TIMEOUT)?;
    let cmdline = format!("root=/dev/vda rw console=ttyS0 quiet workload={workload}");
    Ok(BenchGuest {
        memory_mib: 2048,
        disk: Some(disk),
        initrd: Some(system.join("initrd")),
        is_emulated: !has_kvm_for_linux(),
        ..BenchGuest::new(&system.join("vmlinuz"), &cmdline)
    })
}
