//! What takes the space of a pool that shares blocks, and what can be done when it is full.

use std::fs;
use std::path::PathBuf;

use godwit_digests::{Reading, Scanner};
use serde_json::Value;

use super::Cluster;
use super::file_pools::can_mount_pool_files;
use super::full_disks::fill;
use super::volume_safety::{WRITES, incompressible};
use crate::reach::in_own_namespaces;
use crate::support::{items, string};

const MIB: u64 = 1 << 20;

impl Cluster {
    /// Creates the pool `fast`, and in it volume `v` with `mib` of data. Returns the pool's directory on each node.
    pub(super) fn create_fast_pool(&self, mib: u64) -> Vec<PathBuf> {
        self.run(0, "pool create fast --size 512M");
        let path = string(&self.run(0, "pool show fast")["path"]);
        self.reached_by("fast", self.nodes.len());
        let image = self.lab.dir().join("image");
        fs::write(&image, incompressible(mib)).unwrap();
        self.run(
            0,
            &format!(
                "volume create v --pool fast --node a --from {}",
                image.display()
            ),
        );
        self.nodes.iter().map(|node| node.dir.join(&path)).collect()
    }
}

#[test]
fn the_usage_of_a_pool_adds_up_and_tells_what_a_deletion_frees() {
    if !can_mount_pool_files() || !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(1);
    let pool = &cluster.create_fast_pool(16)[0];
    // The guest rewrites its first MiB.
    cluster.create_with("g", WRITES, "--disk v --no-start");
    cluster.run(0, "vm snapshot g old");
    cluster.run(0, "vm start g");
    cluster.until("the guest has rewritten its blocks", |cluster| {
        cluster.await_flush(0) > 256
    });
    cluster.run(0, "vm stop g --force");
    cluster.run(0, "vm snapshot g new");
    let api = cluster.api(0);
    let freed = items(&cluster.run(0, "vm snapshots"))
        .iter()
        .map(|snapshot| {
            api.snapshot_usage(&string(&snapshot["id"]))
                .wait()
                .unwrap()
                .freed_bytes
                .unwrap()
                / MIB
        })
        .collect::<Vec<_>>();
    assert_eq!(freed, [1, 0]);
    let usage = api.pool_usage("fast").wait().unwrap().items[0]
        .usage
        .unwrap();
    assert_eq!(
        (usage.disk_bytes / MIB, usage.snapshot_bytes / MIB),
        (16, 1)
    );
    let space = rustix::fs::statvfs(pool).unwrap();
    let parts = [
        usage.disk_bytes,
        usage.snapshot_bytes,
        usage.image_bytes,
        usage.retained_bytes,
        usage.saved_bytes,
        usage.other_bytes,
    ];
    let used = (space.f_blocks - space.f_bavail) * space.f_frsize;
    assert!(
        parts.iter().sum::<u64>().abs_diff(used) < MIB,
        "{usage:?}, but {used} are used"
    );

    // A scrub reads the blocks that the disk and the snapshots share once (DIG-09).
    let mut scanner = Scanner::new(Reading::Disk);
    let files = fs::read_dir(pool)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let files =
        Vec::from_iter(files.filter(|path| {
            path.extension().is_none() && path.metadata().unwrap().len() == 16 * MIB
        }));
    for path in &files {
        scanner.digest(&fs::File::open(path).unwrap(), 0).unwrap();
    }
    assert_eq!((files.len(), scanner.read_bytes() / MIB), (3, 17));
}

/// A command, and the node whose pool is full. A command that may fail names the advice that it must give then.
const OPERATIONS: [(usize, &str, Option<&str>); 19] = [
    (0, "volume export v OUT/v.raw", None),
    (0, "backup create g", None),
    (0, "volume scrub v", None),
    (0, "image create base --from-vm g", None),
    (0, "vm rollback g s --yes --no-start", None),
    (0, "vm snapshot g more", Some(FREE_SPACE)),
    (0, "vm snapshot g more --delete", None),
    (0, "vm clone g clone", Some(FREE_SPACE)),
    (0, "vm delete clone --volumes", None),
    (
        0,
        "volume create new --pool fast --node a --image base",
        Some(FREE_SPACE),
    ),
    (0, "volume delete new", None),
    (
        0,
        "backup restore g --name restored --node a",
        Some(FREE_SPACE),
    ),
    (0, "volume resize v --size 64M", Some(FREE_SPACE)),
    (0, "vm start g", None),
    (1, "vm migrate g --to b", Some(FREE_SPACE)),
    (1, "vm migrate g --to a", None),
    (0, "volume set v --replicas 2", None),
    (0, "volume move v --pool default", None),
    (0, "volume move v --pool fast", Some(FREE_SPACE)),
];
const FREE_SPACE: &str = "free";

#[test]
fn every_operation_in_a_full_pool_succeeds_or_has_advice_that_works() {
    if !can_mount_pool_files() || !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    let pools = cluster.create_fast_pool(8);
    cluster.create_target(&cluster.lab.dir().join("backups"));
    cluster.create_with("g", "heartbeat=200", "--disk v --no-start");
    cluster.run(0, "vm snapshot g s");
    for (node, command, advice) in OPERATIONS {
        let (command, filler) = (
            command.replace("OUT", &cluster.lab.dir().to_string_lossy()),
            pools[node].join("../filler"),
        );
        fill(&filler);
        let said = cluster.ask(0, &command);
        fs::remove_file(filler).unwrap();
        rustix::fs::syncfs(fs::File::open(&pools[node]).unwrap()).unwrap();
        if said.code != Some(0) {
            let advice = advice.unwrap_or_else(|| panic!("{command}: {}", said.stderr));
            let error: Value = serde_json::from_str(said.stderr.lines().last().unwrap()).unwrap();
            assert!(
                error["fix"].to_string().contains(advice),
                "{command}: {error}"
            );
            cluster.until("the node sees the space", |cluster| {
                let usage = cluster.api(0).pool_usage("fast").wait().ok()?;
                usage
                    .items
                    .iter()
                    .all(|node| node.usage.is_some_and(|usage| usage.free_bytes > 200 * MIB))
                    .then_some(())
            });
            cluster.run(0, &command);
        }
    }
    assert_eq!(cluster.vm(0, "g")["state"], "running");
}
