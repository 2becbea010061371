//! Disks as the built-in guest sees them.
//!
//! All VMMs use the same file through the page cache, which holds all of it, so
//! the device model is measured and no disk. QEMU gets an I/O thread, and the better of
//! its two ways to do I/O counts. It needs its default firmware, which sets up PCI.
//! `--baseline` replaces the other VMMs.

use std::path::{Path, PathBuf};
use std::process::Command;

use godwit_chaos_tests::nested::external;

use super::super::guests::{BenchGuest, QemuMachine};
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Program, Row, Samples, cloud_hypervisor};
use super::{PATIENCE, image};
use crate::program::without_errors;

const DISK_MIB: u64 = 256;
const AIO: [&str; 2] = ["threads", "io_uring"];

struct Case {
    name: &'static str,
    options: &'static str,
    unit: &'static str,
}

const WRITES: [Case; 2] = [
    Case {
        name: "sequential write, 128 KiB, depth 32",
        options: "op:write,block:131072,depth:32",
        unit: "MB/s",
    },
    Case {
        name: "random write, 4 KiB, depth 32",
        options: "op:randwrite,block:4096,depth:32",
        unit: "IOPS",
    },
];
const READS: [Case; 3] = [
    Case {
        name: "sequential read, 128 KiB, depth 32",
        options: "op:read,block:131072,depth:32",
        unit: "MB/s",
    },
    Case {
        name: "random read, 4 KiB, depth 32",
        options: "op:randread,block:4096,depth:32",
        unit: "IOPS",
    },
    Case {
        name: "random read, 4 KiB, depth 1",
        options: "op:randread,block:4096,depth:1",
        unit: "IOPS",
    },
];

pub(super) fn reads(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, READS)
}

pub(super) fn writes(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    measure(bench, WRITES)
}

fn measure(bench: &Bench, cases: impl IntoIterator<Item = Case>) -> Result<Vec<Row>, BenchError> {
    let disk = Scratch::random_in(bench.folder.path(), DISK_MIB)?;
    let kernel = image::payload(bench)?;
    let duration_ms = bench.repeats(500, 1000);
    let mut rows = Vec::new();
    for case in cases {
        let cmdline = format!(
            "heartbeat=1000 blk-bench=0,{},for:{duration_ms} end=poweroff",
            case.options
        );
        let mut guest = BenchGuest::new(&kernel, &cmdline);
        let name = format!("virtio-blk {}", case.name);
        guest.disk = Some(disk.0.clone());
        let (mut godwit, mut qemu) = (Samples::new(), [const { Samples::new() }; 2]);
        let (mut cloud, mut earlier) = (Samples::new(), Samples::new());
        for _ in 0..bench.runs() {
            let program = Program::start("godwit", &mut guest.godwit(bench))?;
            godwit.push(result(program, case.unit)?);
            if let Some(binary) = &bench.baseline {
                let program = Program::start("--baseline", &mut guest.godwit_at(binary))?;
                earlier.push(result(program, case.unit)?);
                continue;
            }
            if let Some(peer) = &bench.peer {
                for (samples, aio) in qemu.iter_mut().zip(AIO) {
                    let mut command = guest.qemu(peer, QemuMachine::Q35SeaBios, aio);
                    let program = Program::start("QEMU", &mut command)?;
                    samples.push(result(program, case.unit)?);
                }
            }
            if let Some(binary) = &bench.cloud_hypervisor {
                let program = Program::start(cloud_hypervisor::NAME, &mut binary.run(&guest))?;
                cloud.push(result(program, case.unit)?);
            }
        }
        if bench.baseline.is_some() {
            let row = Row::new(name.as_str(), case.unit, &godwit, Aim::AtLeastOfPeer(0.98));
            rows.push(row.beside("--baseline", &earlier));
            continue;
        }
        let by_median = |one: &usize, two: &usize| {
            let median = |index: usize| qemu[index].median().unwrap_or(0.0);
            median(*one).total_cmp(&median(*two))
        };
        let best = (0..AIO.len()).max_by(by_median).unwrap_or(0);
        rows.push(
            Row::new(name.as_str(), case.unit, &godwit, Aim::AtLeastOfPeer(1.0))
                .beside(format!("QEMU q35, aio={}", AIO[best]), &qemu[best]),
        );
        if cloud.count() > 0 {
            let row = Row::new(name.as_str(), case.unit, &godwit, Aim::Nothing);
            rows.push(row.beside(cloud_hypervisor::NAME, &cloud));
        }
    }
    Ok(rows)
}

fn result(mut program: Program, unit: &str) -> Result<f64, BenchError> {
    let line = without_errors(program.line("blk-bench", PATIENCE)?.1)?;
    let rate = number(&line, "iops")?;
    Ok(match unit {
        "IOPS" => rate,
        _ => rate * number(&line, "block")? / 1e6,
    })
}

/// A file of random bytes, removed when dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn random_in(folder: &Path, mib: u64) -> Result<Self, BenchError> {
        let scratch = Self(folder.join(format!("godwit-bench-{}-{mib}", std::process::id())));
        let mut dd = Command::new("dd");
        dd.args(["if=/dev/urandom", "bs=1M", "conv=fsync"])
            .arg(format!("count={mib}"))
            .arg(format!("of={}", scratch.0.display()));
        external::run(&mut dd, PATIENCE)?;
        Ok(scratch)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}
