//! Migrations of VMs whose local disks are large and mostly holes.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{SeekFrom, seek};

use super::{Cluster, HEARTBEAT, NAMES};
use crate::support::items;

const TIB: u64 = 1 << 40;
const DISK_BYTES: u64 = 8 * TIB;
/// The guest writes to the first 4 MiB. These extents, as (offset, bytes), are written from outside.
const EXTENTS: [(u64, usize); 4] = [
    (1 << 30, 4096),
    (TIB - 8192, 1 << 20),
    (5 * TIB + 512, 5 << 20),
    (DISK_BYTES - 512, 512),
];

fn content(offset: u64, bytes: usize) -> Vec<u8> {
    let period = Vec::from_iter((offset..offset + 251).map(|at| (at % 251 + 1) as u8));
    period.repeat(bytes.div_ceil(251))[..bytes].to_vec()
}

impl Cluster {
    /// The file of the large disk on a node.
    fn large_disk(&self, node: usize) -> File {
        self.until("the node has the disk", |cluster| {
            let entries = fs::read_dir(cluster.default_pool(node)).ok()?;
            let is_large =
                |entry: &fs::DirEntry| entry.metadata().is_ok_and(|of| of.len() == DISK_BYTES);
            let path = entries.flatten().find(is_large)?.path();
            File::options().read(true).write(true).open(path).ok()
        })
    }
}

#[test]
fn a_sparse_disk_of_terabytes_migrates_as_its_data() {
    let probe = tempfile::tempfile().unwrap();
    if probe.set_len(DISK_BYTES).is_err() || seek(&probe, SeekFrom::Data(0)).is_ok() {
        return crate::support::say_skipped(
            "the temporary directory does not support sparse files of 8 TiB",
        );
    }
    let cluster = Cluster::of(2);
    let size = format!("{}G", DISK_BYTES >> 30);
    cluster.run(0, &format!("volume create data --node a --size {size}"));
    let writes = "heartbeat=1000 every=200 blk=rate:100,size:4M,flush:16";
    cluster.create_with("db", writes, "--disk data");
    let written = cluster.until_writes_beyond(0, 0);
    let source = cluster.large_disk(0);
    for (offset, bytes) in EXTENTS {
        source
            .write_all_at(&content(offset, bytes), offset)
            .unwrap();
    }

    let forecast = cluster.run(0, &format!("vm forecast db --target {}", NAMES[1]));
    let content_pages = forecast["content_pages"].as_u64().unwrap();
    assert!(content_pages < 1 << 16, "{forecast:#}");

    // With `--verify` both ends also compare what the guest wrote meanwhile.
    cluster.run(0, &format!("vm migrate db --target {} --verify", NAMES[1]));
    assert_eq!(cluster.runs_on(1, "db"), Some(1));
    cluster.until_writes_beyond(1, written);
    let completed = cluster.until("the migration is completed", |cluster| {
        let list = cluster.run(0, "migration list");
        let mut all = items(&list).iter();
        all.find(|one| one["phase"] == "completed").cloned()
    });
    let receipt = cluster.receipt(0, &completed);
    assert_eq!(receipt["disk_bytes"], DISK_BYTES);
    assert_eq!(receipt["memory_bytes"], 64 << 20);
    assert!(
        receipt["bytes"]["disks"].as_u64() > Some(6 << 20),
        "{receipt:#}"
    );
    let phases = receipt["phases"].as_array().unwrap();
    assert_eq!(phases[0]["phase"], "copying-disks");
    let times = phases.iter().map(|phase| phase["began_ms"].as_f64());
    assert!(
        times.chain([receipt["total_ms"].as_f64()]).is_sorted(),
        "{receipt:#}"
    );
    for round in receipt["rounds"].as_array().unwrap() {
        // 64 MiB of memory, the range for 128 MiB more, and 10 MiB of data, in the file system's units.
        assert!(round["pages"].as_u64().unwrap() < 1 << 16, "{receipt:#}");
    }

    let target = cluster.large_disk(1);
    for (offset, bytes) in EXTENTS {
        let mut found = vec![1; 4096 + bytes];
        target.read_exact_at(&mut found, offset - 4096).unwrap();
        let expected = [vec![0; 4096], content(offset, bytes)].concat();
        assert!(found == expected, "the extent at {offset} differs");
    }
    let allocated = target.metadata().unwrap().blocks() * 512;
    assert!(allocated < 64 << 20, "holes were filled: {allocated} bytes");
}

#[test]
fn a_forecast_omits_a_disk_that_is_in_sync_on_the_target() {
    let cluster = Cluster::of(2);
    let (_, data) = cluster.import_volume();
    cluster.run_with_volume(HEARTBEAT);
    let forecast = || {
        let found = cluster.run(0, "vm forecast g --target b");
        found["content_pages"].as_u64().unwrap() * 4096
    };
    let before = forecast();
    cluster.run(0, "volume set v --replicas 2");
    cluster.until_in_sync("v");
    let after = forecast();
    assert!(after + data.len() as u64 / 2 < before, "{before} {after}");
}
