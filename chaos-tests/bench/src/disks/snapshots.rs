//! What snapshots cost in pools that share blocks. Each node has XFS on a loop device.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use super::super::{Aim, Bench, BenchError, Row, Samples, failed};
use super::cluster::{Nodes, Storage};
use super::{IDLE, Shape, TIB_IN_MIB, fill, require_space};

const FIGURES: [(&str, &str); 3] = [("time", "s"), ("space", "MB"), ("network traffic", "MB")];
const SNAPSHOTS: u64 = 10;
/// The size of a database page.
const CHANGE_BYTES: usize = 16 << 10;

/// The samples of each of [`FIGURES`].
#[derive(Default)]
struct Costs([Samples; 3]);

impl Costs {
    /// Space and traffic include what the cluster does in the background after `work`. `used_mb` measures the space.
    fn add(
        &mut self,
        nodes: &Nodes,
        used_mb: impl Fn() -> Result<f64, BenchError>,
        work: impl FnOnce() -> Result<(), BenchError>,
    ) -> Result<(), BenchError> {
        let [time, space, traffic] = &mut self.0;
        nodes.settle();
        let (used, sent, started) = (used_mb()?, nodes.wire_mb()?, Instant::now());
        work()?;
        time.push(started.elapsed().as_secs_f64());
        nodes.until_volumes("all volumes are in sync", |_| true)?;
        nodes.settle();
        space.push(used_mb()? - used);
        traffic.push(nodes.wire_mb()? - sent);
        Ok(())
    }

    fn rows(&self, what: &str, aims: [Aim; 3], (name, baseline): (&str, &Self)) -> [Row; 3] {
        std::array::from_fn(|index| {
            let (figure, unit) = FIGURES[index];
            Row::new(
                format!("{what}: {figure}"),
                unit,
                &self.0[index],
                aims[index],
            )
            .beside(name, &baseline.0[index])
        })
    }
}

/// A snapshot and a rollback of a running VM. The baseline is the creation of the volume's own two copies, which needs no
/// further space. Unlike a real copy, it reads no source.
pub(super) fn cost(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mib = bench.repeats(512, 10_240) as u64;
    require_space(bench.folder.path(), 2 * mib)?;
    let [mut full, mut snapshot, mut rollback] = <[Costs; 3]>::default();
    for _ in 0..bench.turns(3) {
        let nodes = Nodes::on(bench, Storage::Xfs)?;
        let used = || Ok(used_mb(&nodes, "a")? + used_mb(&nodes, "b")?);
        let file = nodes.create_empty("data", TIB_IN_MIB)?;
        full.add(&nodes, used, || {
            fill(&file, mib)?;
            nodes.replicate("data", 2)
        })?;
        nodes
            .start("db", Some("data"), IDLE)?
            .last_line("heartbeat")?;
        snapshot.add(&nodes, used, || nodes.run("vm snapshot db first").map(drop))?;
        rollback.add(&nodes, used, || {
            nodes.run("vm rollback db first --yes").map(drop)
        })?;
    }
    let rows = [("snapshot", snapshot), ("rollback", rollback)].map(|(name, costs)| {
        let what = format!("{name} of {mib} MiB of data on 1 TiB, 2 replicas");
        costs.rows(&what, [Aim::AtMostOfPeer(0.02); 3], ("full copy", &full))
    });
    Ok(rows.concat())
}

/// A migration with one replica, until the snapshots have followed. The space is that on the target.
pub(super) fn migration(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let mib = bench.repeats(128, 1024) as u64;
    // Enough even if the target shares nothing.
    require_space(bench.folder.path(), (SNAPSHOTS + 3) * mib)?;
    let [mut without, mut with] = <[Costs; 2]>::default();
    for _ in 0..bench.turns(3) {
        for (count, costs) in [(0, &mut without), (SNAPSHOTS, &mut with)] {
            let nodes = Nodes::on(bench, Storage::Xfs)?;
            let file = nodes.create_volume("data", Shape::large(mib), 1)?;
            let mut vm = nodes.start("db", Some("data"), IDLE)?;
            nodes.run("vm stop --force db")?;
            for index in 0..count {
                nodes.run(&format!("vm snapshot db s{index}"))?;
                change(&file, mib, index).map_err(failed("change a disk"))?;
            }
            nodes.run("vm start db")?;
            costs.add(
                &nodes,
                || used_mb(&nodes, "b"),
                || {
                    vm.migrate()?;
                    nodes.until_volumes("the snapshots have followed", |volume| {
                        volume.node.as_ref().is_some_and(|node| node.name == "b")
                    })
                },
            )?;
        }
    }
    let what = format!(
        "migration of {mib} MiB of data on 1 TiB with {SNAPSHOTS} snapshots that differ by 1%"
    );
    let aims = [Aim::Nothing, Aim::Nothing, Aim::AtMostOfPeer(1.2)];
    Ok(with.rows(&what, aims, ("no snapshots", &without)).into())
}

/// Overwrites every hundredth page of the first `mib`, and other pages in each `round`.
fn change(path: &Path, mib: u64, round: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let (mut random, mut page) = (File::open("/dev/urandom")?, [0; CHANGE_BYTES]);
    let first = round * (100 / SNAPSHOTS) * CHANGE_BYTES as u64;
    for offset in (first..mib << 20).step_by(100 * CHANGE_BYTES) {
        random.read_exact(&mut page)?;
        file.write_all_at(&page, offset)?;
    }
    file.sync_all()
}

fn used_mb(nodes: &Nodes, node: &str) -> Result<f64, BenchError> {
    let found = rustix::fs::statvfs(nodes.0.directory.join(node));
    let found = found.map_err(|error| failed("measure a node's disk")(error.into()))?;
    Ok(((found.f_blocks - found.f_bfree) * found.f_frsize) as f64 / 1e6)
}
