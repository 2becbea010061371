//! Latency and throughput, as the guest measures them.

use std::process::Command;

use super::super::guests::BenchGuest;
use super::super::migrate::End;
use super::super::nodes::SHORT;
use super::super::program::number;
use super::super::{Aim, Bench, BenchError, Program, Row, Samples, image};
use super::cluster::{Nodes, Storage};
use super::qemu::{MIRROR, Mirror};
use super::{IDLE, MEMORY_MIB, Shape, require_space};
use crate::program::without_errors;

pub(super) const DATA_MIB: u64 = 128;
const LARGE: Shape = Shape::large(DATA_MIB);
const BOTH: &[End] = &[End::Source, End::Target];

/// A workload of `blk-bench`.
pub(super) struct Case {
    name: &'static str,
    options: &'static str,
    unit: &'static str,
}

pub(super) const FLUSH: Case = Case {
    name: "4 KiB write + flush within 128 MiB, depth 1",
    options: "op:randwrite,flush:on,size:128M",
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
        let line = without_errors(line)?;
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

/// One run of a workload on a new disk.
#[derive(Clone, Copy)]
struct Turn<'a> {
    bench: &'a Bench,
    case: &'a Case,
    shape: Shape,
    storage: Storage,
}

impl<'a> Turn<'a> {
    fn new(bench: &'a Bench, case: &'a Case) -> Self {
        Self {
            bench,
            case,
            shape: LARGE,
            storage: Storage::Host,
        }
    }

    fn godwit(self, replicas: usize) -> Result<f64, BenchError> {
        let nodes = self.nodes()?;
        nodes.create_volume("data", self.shape, replicas)?;
        let (_, line) = nodes.benchmark("data", replicas, &self.case.cmdline(self.bench))?;
        self.case.result(line)
    }

    fn qemu(self) -> Result<Option<f64>, BenchError> {
        let nodes = self.nodes()?;
        let Some(mirror) = Mirror::new(self.bench, &nodes, self.shape, BOTH)? else {
            return Ok(None);
        };
        let line = mirror.benchmark(&self.case.cmdline(self.bench))?;
        self.case.result(line).map(Some)
    }

    fn nodes(self) -> Result<Nodes, BenchError> {
        // Two seconds of sequential writes on two replicas.
        require_space(self.bench.folder.path(), 4096)?;
        Nodes::on(self.bench, self.storage)
    }

    fn beside_mirror(self, setup: &str, aim: Aim) -> Result<Row, BenchError> {
        let (mut ours, mut theirs) = (Samples::new(), Samples::new());
        for _ in 0..self.bench.turns(5) {
            ours.push(self.godwit(2)?);
            theirs.extend(self.qemu()?);
        }
        Ok(self.case.row(setup, &ours, aim).beside(MIRROR, &theirs))
    }
}

/// Whether the cost of a second replica depends on the size of the disk.
pub(super) fn scaling(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let large = Turn::new(bench, &RANDOM_WRITE);
    let small = Turn {
        shape: Shape::full(DATA_MIB),
        ..large
    };
    let mut sizes = [small, large].map(|turn| (turn, [const { Samples::new() }; 3]));
    let mut theirs = Samples::new();
    for _ in 0..bench.turns(5) {
        for (turn, [ones, twos, ratios]) in &mut sizes {
            let (one, two) = (turn.godwit(1)?, turn.godwit(2)?);
            ones.push(one);
            twos.push(two);
            ratios.push(two / one);
        }
        theirs.extend(large.qemu()?);
    }
    let [
        (_, [small_one, small_two, small_ratio]),
        (_, [one, two, ratio]),
    ] = sizes;
    let row = |size, samples, aim| RANDOM_WRITE.row(&format!("{size}, 2 replicas"), samples, aim);
    let what = "random writes on 1 TiB, 2 replicas relative to 1";
    Ok(vec![
        row("128 MiB", &small_two, Aim::Nothing).beside("1 replica", &small_one),
        row("1 TiB", &two, Aim::Nothing).beside("1 replica", &one),
        Row::new(what, "ratio", &ratio, Aim::AtLeastOfPeer(0.7)).beside("128 MiB", &small_ratio),
        row("1 TiB", &two, Aim::AtLeastOfPeer(1.2))
            .beside(MIRROR, &theirs)
            .note("QEMU leaves these writes in the page cache"),
    ])
}

/// Scattered writes without the cost of ext4's block allocator.
pub(super) fn file_systems(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let rows = [(Storage::Xfs, "on XFS"), (Storage::Memory, "in memory")].map(|(storage, name)| {
        let turn = Turn {
            storage,
            ..Turn::new(bench, &RANDOM_WRITE)
        };
        turn.beside_mirror(
            &format!("1 TiB {name}, 2 replicas"),
            Aim::AtLeastOfPeer(2.0),
        )
    });
    rows.into_iter().collect()
}

/// I/O that stays on one node, against `godwit run` on a plain file. `GODWIT_RELEASED` selects another version for that.
pub(super) fn local(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let nodes = Nodes::new(bench)?;
    // Both use the same file, because the state of its page cache changes the result by a quarter.
    let files = [
        nodes.create_volume("data-1", LARGE, 1)?,
        nodes.create_volume("data-2", LARGE, 2)?,
    ];
    let kernel = image::payload(bench)?;
    let (program, baseline) = match std::env::var_os("GODWIT_RELEASED") {
        Some(program) => (program.into(), "godwit run of GODWIT_RELEASED"),
        None => (bench.godwit.clone(), "godwit run, plain file"),
    };
    let mut rows = Vec::new();
    for (case, replicas) in [(RANDOM_READ, 2), (READ, 2), (RANDOM_WRITE, 1), (WRITE, 1)] {
        // Reads of holes would measure nothing.
        let cmdline = format!("{},size:{DATA_MIB}M", case.cmdline(bench));
        let (mut ours, mut plain) = (Samples::new(), Samples::new());
        let guest = BenchGuest {
            memory_mib: MEMORY_MIB,
            disk: Some(files[replicas - 1].clone()),
            ..BenchGuest::new(&kernel, &cmdline)
        };
        let mut command = Command::new(&program);
        command.args(guest.godwit(bench).get_args());
        for _ in 0..bench.turns(5) {
            let (vm, line) = nodes.benchmark(&format!("data-{replicas}"), replicas, &cmdline)?;
            ours.push(case.result(line)?);
            vm.delete()?;
            nodes.settle();
            let (_, line) = Program::start("godwit", &mut command)?.line("blk-bench", SHORT)?;
            plain.push(case.result(line)?);
        }
        let aim = plain
            .spread()
            .map_or(Aim::Nothing, |[slowest, _]| Aim::AtLeast(slowest.floor()));
        let setup = if replicas == 1 {
            "within 128 MiB, 1 replica"
        } else {
            "within 128 MiB, 2 replicas"
        };
        rows.push(case.row(setup, &ours, aim).beside(baseline, &plain));
    }
    Ok(rows)
}
