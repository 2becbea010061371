//! Latency and throughput, as the guest measures them.

use std::process::Command;

use super::super::guests::BenchGuest;
use super::super::migrate::End;
use super::super::nodes::SHORT;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Program, Row, Samples, image};
use super::ceph::{Ceph, Store};
use super::cluster::Nodes;
use super::qemu::Mirror;
use super::{IDLE, MEMORY_MIB};

pub(super) const DISK_MIB: u64 = 128;
const BOTH: &[End] = &[End::Source, End::Target];
const MIRROR: &str = "QEMU write-blocking mirror, TLS";
const GIGABIT_MB_S: f64 = 125.0;

/// A workload of `blk-bench`.
pub(super) struct Case {
    name: &'static str,
    options: &'static str,
    unit: &'static str,
}

pub(super) const FLUSH: Case = Case {
    name: "4 KiB write + flush, depth 1",
    options: "op:randwrite,flush:on",
    unit: "ms",
};
const RANDOM_WRITE: Case = Case {
    name: "random 4 KiB writes, depth 32",
    options: "op:randwrite,depth:32",
    unit: "IOPS",
};
const WRITE: Case = Case {
    name: "sequential 128 KiB writes, depth 32",
    options: "op:write,block:128K,depth:32",
    unit: "MB/s",
};
const RANDOM_READ: Case = Case {
    name: "random 4 KiB reads, depth 32",
    options: "op:randread,depth:32",
    unit: "IOPS",
};
const READ: Case = Case {
    name: "sequential 128 KiB reads, depth 32",
    options: "op:read,block:128K,depth:32",
    unit: "MB/s",
};

impl Case {
    /// The warm-up fills the replica's queue, which would otherwise count as throughput.
    pub(super) fn cmdline(&self, bench: &Bench) -> String {
        let millis = bench.repeats(500, 1200);
        format!(
            "{IDLE} blk-bench=0,{},warm-up:700,for:{millis}",
            self.options
        )
    }

    /// The figure in the guest's report. A latency is the mean.
    pub(super) fn result(&self, line: String) -> Result<f64, BenchError> {
        if number(&line, "errors")? != 0.0 {
            let key = "errors=0".into();
            return Err(BenchError::Report { line, key });
        }
        let rate = number(&line, "done")? / number(&line, "duration_ns")? * 1e9;
        Ok(match self.unit {
            "ms" => 1e3 / rate,
            "IOPS" => rate,
            _ => rate * number(&line, "block")? / 1e6,
        })
    }

    fn row(&self, setup: &str, samples: &Samples, aim: Aim) -> Row {
        Row::new(format!("{}, {setup}", self.name), self.unit, samples, aim)
    }
}

pub(super) fn flush(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::new(bench)?;
    nodes.create_volume("data", DISK_MIB, 2)?;
    nodes.create_volume("single", DISK_MIB, 1)?;
    let mirror = Mirror::new(bench, &nodes, DISK_MIB, BOTH)?;
    let on_disk = Ceph::start(bench, Store::Disk, DISK_MIB)?;
    let in_memory = match bench.quick {
        true => None,
        false => Ceph::start(bench, Store::Memory, DISK_MIB)?,
    };
    let cmdline = FLUSH.cmdline(bench);
    let [
        mut ours,
        mut unsynced,
        mut synced,
        mut disk,
        mut memory,
        mut single,
    ] = [const { Samples::new() }; 6];
    for _ in 0..bench.repeats(1, 5) {
        single.push(FLUSH.result(nodes.benchmark("single", 1, &cmdline)?)?);
        ours.push(FLUSH.result(nodes.benchmark("data", 2, &cmdline)?)?);
        if let Some(mirror) = &mirror {
            unsynced.push(FLUSH.result(mirror.benchmark(&cmdline, false)?)?);
            synced.push(FLUSH.result(mirror.benchmark(&cmdline, true)?)?);
        }
        for (ceph, samples) in [(&on_disk, &mut disk), (&in_memory, &mut memory)] {
            if let Some(ceph) = ceph {
                samples.push(FLUSH.result(ceph.benchmark(bench, &cmdline)?)?);
            }
        }
    }
    let row = |aim| FLUSH.row("2 replicas", &ours, aim);
    Ok(vec![
        row(Aim::AtMostOfPeer(0.8))
            .beside(MIRROR, &unsynced)
            .note("QEMU does not flush its target"),
        row(Aim::AtMostOfPeer(0.8)).beside(format!("{MIRROR}, write-through target"), &synced),
        row(Aim::AtMostOfPeer(0.3))
            .beside("QEMU on Ceph RBD, 2 BlueStore replicas", &disk)
            .note("Ceph is unencrypted"),
        row(Aim::Nothing).beside("QEMU on Ceph RBD, 1 replica in memory", &memory),
        row(Aim::Nothing).beside("Godwit, 1 replica", &single),
    ])
}

pub(super) fn writes(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::new(bench)?;
    beside_mirror(
        bench,
        &nodes,
        &[RANDOM_WRITE, WRITE],
        "2 replicas",
        Aim::AtLeastOfPeer(1.0),
    )
}

pub(super) fn link(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::new(bench)?;
    nodes.limit_link()?;
    beside_mirror(
        bench,
        &nodes,
        &[WRITE],
        "2 replicas, 1 Gb/s",
        Aim::AtLeast(0.9 * GIGABIT_MB_S),
    )
}

fn beside_mirror(
    bench: &Bench,
    nodes: &Nodes,
    cases: &[Case],
    setup: &str,
    aim: Aim,
) -> Result<Vec<Row>, BenchError> {
    nodes.create_volume("data", DISK_MIB, 2)?;
    let mirror = Mirror::new(bench, nodes, DISK_MIB, BOTH)?;
    let mut rows = Vec::new();
    for case in cases {
        let (cmdline, mut ours, mut theirs) = (case.cmdline(bench), Samples::new(), Samples::new());
        for _ in 0..bench.repeats(1, 5) {
            ours.push(case.result(nodes.benchmark("data", 2, &cmdline)?)?);
            if let Some(mirror) = &mirror {
                theirs.push(case.result(mirror.benchmark(&cmdline, false)?)?);
            }
        }
        rows.push(case.row(setup, &ours, aim).beside(MIRROR, &theirs));
    }
    Ok(rows)
}

/// I/O that stays on one node, against `godwit run` on a plain file. `GODWIT_RELEASED` selects another version for that.
pub(super) fn local(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::new(bench)?;
    // Both use the same file, because the state of its page cache changes the result by a quarter.
    let files = [
        nodes.create_volume("data-1", DISK_MIB, 1)?,
        nodes.create_volume("data-2", DISK_MIB, 2)?,
    ];
    let kernel = image::payload(bench)?;
    let (program, baseline) = match std::env::var_os("GODWIT_RELEASED") {
        Some(program) => (program.into(), "godwit run of GODWIT_RELEASED"),
        None => (bench.godwit.clone(), "godwit run, plain file"),
    };
    let mut rows = Vec::new();
    for (case, replicas) in [(RANDOM_READ, 2), (READ, 2), (RANDOM_WRITE, 1), (WRITE, 1)] {
        let (cmdline, mut ours, mut plain) = (case.cmdline(bench), Samples::new(), Samples::new());
        let guest = BenchGuest {
            memory_mib: MEMORY_MIB,
            disk: Some(files[replicas - 1].clone()),
            ..BenchGuest::new(&kernel, &cmdline)
        };
        let mut command = Command::new(&program);
        command.args(guest.godwit(bench).get_args());
        for _ in 0..bench.repeats(1, 5) {
            ours.push(case.result(nodes.benchmark(
                &format!("data-{replicas}"),
                replicas,
                &cmdline,
            )?)?);
            let (_, line) = Program::start("godwit", &mut command)?.line("blk-bench", SHORT)?;
            plain.push(case.result(line)?);
            nodes.settle();
        }
        let aim = plain
            .spread()
            .map_or(Aim::Nothing, |[slowest, _]| Aim::AtLeast(slowest.floor()));
        let setup = if replicas == 1 {
            "1 replica"
        } else {
            "2 replicas"
        };
        rows.push(case.row(setup, &ours, aim).beside(baseline, &plain));
    }
    Ok(rows)
}
