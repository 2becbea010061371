//! An idle VM migrates with 1 GiB of random data, spread evenly over a local disk of 10 GiB, 1 TiB or 15 TiB.
//!
//! The sizes take turns. Time and downtime are those of the migration report; memory is sampled from outside.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use godwit_guest::guest_process::spawn::GuestProcess;
use serde_json::Value;

use super::super::nodes::{Cluster, LONG, SHORT};
use super::super::{Aim, Bench, BenchError, Row, Samples, failed, overhead, rounds};

/// Name and GiB. The others are compared with the first.
const SIZES: [(&str, u64); 3] = [("10 GiB", 10), ("1 TiB", 1 << 10), ("15 TiB", 15 << 10)];
const EXTENTS: u64 = 1024;
const EXTENT_BYTES: usize = 1 << 20;
const SAMPLE_EVERY: Duration = Duration::from_millis(50);

/// The measurements of one size.
#[derive(Default)]
struct Costs {
    seconds: Samples,
    downtime_ms: Samples,
    /// Of source and target.
    peak_mib: [Samples; 2],
}

pub(super) fn sizes(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let cluster = Cluster::on(bench, "auto")?;
    cluster.until("both nodes have the default pool", |cluster| {
        let pools = cluster.godwit(&["pool", "list"], SHORT).ok()?;
        (pools["items"][0]["nodes"].as_array()?.len() == 2).then_some(())
    })?;
    let mut costs: [Costs; SIZES.len()] = Default::default();
    let mut number = 0;
    rounds(bench.repeats(1, 7), LONG, || {
        for ((_, gib), costs) in SIZES.into_iter().zip(&mut costs) {
            number += 1;
            migrate(&cluster, &format!("disk-{number}"), gib, costs)?;
        }
        Ok(())
    })?;
    let base_seconds = costs[0].seconds.median().unwrap_or_default();
    let base_ms = costs[0].downtime_ms.median().unwrap_or_default();
    let mut rows = Vec::new();
    for (index, ((name, gib), costs)) in SIZES.into_iter().zip(&costs).enumerate() {
        let (time, downtime) = match index {
            0 => (Aim::Nothing, Aim::Nothing),
            _ => (Aim::AtMost(base_seconds * 1.3), Aim::AtMost(base_ms + 2.0)),
        };
        let what = |figure: &str| format!("1 GiB of data on a {name} disk: {figure}");
        rows.push(Row::new(what("time"), "s", &costs.seconds, time));
        rows.push(Row::new(
            what("downtime"),
            "ms",
            &costs.downtime_ms,
            downtime,
        ));
        let memory = Aim::AtMost(64.0 + 32.0 * gib as f64 / 1024.0);
        for (end, peak) in ["source", "target"].into_iter().zip(&costs.peak_mib) {
            let what = what(&format!("peak memory overhead, {end}"));
            rows.push(Row::new(what, "MiB", peak, memory));
        }
    }
    Ok(rows)
}

/// Creates a VM with a disk of `gib` on the first node, migrates it to the second, and deletes it.
fn migrate(cluster: &Cluster, name: &str, gib: u64, costs: &mut Costs) -> Result<(), BenchError> {
    let godwit = |words: &str, limit| cluster.godwit(&words.split(' ').collect::<Vec<_>>(), limit);
    godwit(
        &format!("volume create {name} --node a --size {gib}G"),
        SHORT,
    )?;
    godwit(
        &format!("vm create {name} --memory 32M --node a --disk {name}"),
        SHORT,
    )?;
    let disk = cluster.until("the VM has its disk", |cluster| {
        disk_file(cluster, "a", gib).filter(|_| vm_process(&cluster.directory, "a").is_some())
    })?;
    fill(disk, gib).map_err(failed("write data to the disk"))?;

    let (directory, is_over) = (&cluster.directory, AtomicBool::new(false));
    let peaks = thread::scope(|scope| {
        let watcher = scope.spawn(|| peaks(directory, &is_over));
        let migrated = godwit(&format!("vm migrate {name} --target b"), LONG);
        is_over.store(true, Ordering::Release);
        let peaks = watcher.join().expect("watching does not panic");
        migrated.map(|_| peaks)
    })?;
    let report = cluster.until("the migration report", |cluster| report(cluster, name))?;
    costs
        .seconds
        .extend(report["total_ms"].as_f64().map(|ms| ms / 1000.0));
    costs
        .downtime_ms
        .extend(report["blackout"]["total_ms"].as_f64());
    for (samples, peak) in costs.peak_mib.iter_mut().zip(peaks) {
        samples.extend(Some(peak).filter(|peak| *peak > 0.0));
    }

    godwit(&format!("vm stop --force {name}"), SHORT)?;
    godwit(&format!("vm delete {name}"), SHORT)?;
    godwit(&format!("volume delete {name}"), SHORT)?;
    cluster.until("the VM's files and processes are gone", |cluster| {
        let is_clear = |node| {
            disk_file(cluster, node, gib).is_none()
                && vm_process(&cluster.directory, node).is_none()
        };
        ["a", "b"].into_iter().all(is_clear).then_some(())
    })
}

/// The most memory beyond the guest's that the VM process of each node has used until the migration `is_over`, MiB.
fn peaks(directory: &Path, is_over: &AtomicBool) -> [f64; 2] {
    let (mut pids, mut peaks) = ([None; 2], [0.0f64; 2]);
    while !is_over.load(Ordering::Acquire) {
        for ((node, pid), peak) in ["a", "b"].into_iter().zip(&mut pids).zip(&mut peaks) {
            *pid = pid.or_else(|| vm_process(directory, node));
            let now = pid.and_then(|pid| overhead::mib(pid).ok());
            *peak = peak.max(now.unwrap_or_default());
        }
        thread::sleep(SAMPLE_EVERY);
    }
    peaks
}

/// The report of the migration of the VM `name`.
fn report(cluster: &Cluster, name: &str) -> Option<Value> {
    let list = cluster.godwit(&["migration", "list"], SHORT).ok()?;
    let mut migrations = list["items"].as_array()?.iter();
    let found = migrations.find(|one| one["guest"]["name"] == name)?;
    let words = ["migration", "receipt", found["name"].as_str()?];
    cluster.godwit(&words, SHORT).ok()
}

fn disk_file(cluster: &Cluster, node: &str, gib: u64) -> Option<PathBuf> {
    let entries = fs::read_dir(cluster.directory.join(node).join("guest-volumes")).ok()?;
    let has_size = |entry: &fs::DirEntry| entry.metadata().is_ok_and(|of| of.len() == gib << 30);
    entries.flatten().find(has_size).map(|entry| entry.path())
}

fn vm_process(directory: &Path, node: &str) -> Option<u32> {
    let entries = fs::read_dir(directory.join(node).join("guests")).ok()?;
    entries.flatten().find_map(|entry| {
        let process = GuestProcess::adopt(&entry.path().join("guest.sock")).ok()?;
        u32::try_from(process.pid()).ok()
    })
}

fn fill(disk: PathBuf, gib: u64) -> io::Result<()> {
    let (disk, mut random) = (
        File::options().write(true).open(disk)?,
        File::open("/dev/urandom")?,
    );
    // A compressed block is smaller than an extent, so repeating one does not make the data compressible.
    let mut data = vec![0; EXTENT_BYTES];
    io::Read::read_exact(&mut random, &mut data)?;
    for extent in 0..EXTENTS {
        disk.write_all_at(&data, extent * ((gib << 30) / EXTENTS))?;
    }
    disk.sync_all()
}
