//! Migrations at 1 Gb/s that the target's disk cannot shorten, in turns with `--baseline`: a build without disk hints.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise, major, minor};

use super::super::guests::BenchGuest;
use super::super::{Aim, Bench, BenchError, Row, Samples, failed, image};
use super::corpus::Kind;
use super::heartbeat;
use super::link::{Link, Speed};
use super::trip::{Asked, Mover, Pair};

const CACHE_MIB: u64 = 512;
/// The name, the guest's `cache` options, and the bytes per second that the target may read.
const CASES: [(&str, &str, Option<u64>); 3] = [
    ("every hint is wrong", "overwrite:1,verify:1", None),
    ("target disk at 4 MB/s", "verify:1", Some(4_000_000)),
    ("target disk at 0.5 MB/s", "verify:1", Some(500_000)),
];

pub(super) fn total_time(bench: &Bench) -> Result<Vec<Row>, BenchError> {
    let Some(baseline) = &bench.baseline else {
        eprintln!("bench: skipping no gain: it needs --baseline");
        return Ok(Vec::new());
    };
    let link = Link::new(Speed::Gigabit)?;
    let content = Kind::Random.content(bench, CACHE_MIB)?.file;
    let disk = bench.file("no-gain.raw");
    let asked = Asked {
        ready: "cache passes=",
        content_bytes: CACHE_MIB << 20,
        ..Asked::without_downtime()
    };
    let mut rows = Vec::new();
    for (name, options, rate) in CASES {
        let cmdline = format!("{} cache={options}", heartbeat::calm_words());
        let guest = BenchGuest {
            memory_mib: CACHE_MIB + 256,
            disk: Some(disk.clone()),
            ..BenchGuest::new(&image::payload(bench)?, &cmdline)
        };
        let limit = rate
            .map(|rate| ReadLimit::new(&content, rate))
            .transpose()?;
        let mut turns = [Mover::Godwit, Mover::Earlier(baseline)].map(|one| (one, Samples::new()));
        for _ in 0..bench.runs() {
            for (mover, seconds) in &mut turns {
                fs::copy(&content, &disk).map_err(failed("create the guest's disk"))?;
                let mut pair = Pair::start(bench, &link, &guest, *mover, &asked)?;
                evict(&disk)?;
                if let Some(limit) = &limit {
                    limit.apply(pair.programs()[1].pid())?;
                }
                seconds.push(pair.migrate(bench, &link, &asked)?.total.as_secs_f64());
            }
        }
        let [(_, ours), (earlier, theirs)] = turns;
        let what = format!("{CACHE_MIB} MiB of page cache at 1 Gb/s, {name}");
        rows.push(
            Row::new(what, "s", &ours, Aim::AtMostOfPeer(1.03)).beside(earlier.name(), &theirs),
        );
    }
    Ok(rows)
}

/// Drops a file from the host's page cache.
pub(super) fn evict(path: &Path) -> Result<(), BenchError> {
    let evicted = File::open(path).and_then(|file| {
        file.sync_all()?;
        Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
    });
    evicted.map_err(failed("drop the guest's disk from the cache"))
}

/// A cgroup whose reads from one disk are limited.
struct ReadLimit(PathBuf);

impl ReadLimit {
    fn new(file: &Path, rate: u64) -> Result<Self, BenchError> {
        let failed = failed("limit reads; the target directory must be on a whole block device");
        let device = fs::metadata(file).map_err(&failed)?.dev();
        let device = format!("{}:{}", major(device), minor(device));
        let (root, setting, value) = match Path::new("/sys/fs/cgroup/blkio") {
            v1 if v1.exists() => (v1, "blkio.throttle.read_bps_device", rate.to_string()),
            _ => (
                Path::new("/sys/fs/cgroup"),
                "io.max",
                format!("rbps={rate}"),
            ),
        };
        let group = Self(root.join(format!("godwit-bench-{}", std::process::id())));
        fs::create_dir(&group.0).map_err(&failed)?;
        fs::write(group.0.join(setting), format!("{device} {value}")).map_err(&failed)?;
        Ok(group)
    }

    fn apply(&self, pid: u32) -> Result<(), BenchError> {
        fs::write(self.0.join("cgroup.procs"), pid.to_string()).map_err(failed("limit reads"))
    }
}

impl Drop for ReadLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
