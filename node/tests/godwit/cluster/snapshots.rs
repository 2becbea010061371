//! Snapshots, rollbacks, clones and exports. `chaos-tests/scenarios/backups.chaos` has the faults.

use std::fs;
use std::process::Command;

use godwit_chaos::canary_disk::CanaryDisk;
use godwit_testkit::skipped;
use rustix::mount::{UnmountFlags, unmount};

use super::Cluster;
use super::image_pulls::hex;
use super::volume_safety::WRITES;
use crate::reach::{in_own_namespaces, shell, shell_succeeds};
use crate::support::{assert_contains, field, items, string};

/// Writes so quickly to 16 regions that a copy without copy-before-write would mix moments.
pub(super) const FAST_WRITES: &str =
    "heartbeat=1000 every=200 blk=rate:2000,size:16M,stride:64K,flush:64";
const BLOCKS: u64 = 256;

impl Cluster {
    /// Checks that a volume has the writes of a canary with 256 blocks up to one moment, and returns the last one.
    pub(super) fn moment_of(&self, volume: &str) -> u64 {
        let disk = CanaryDisk::export(&self.api(0), volume).unwrap();
        assert_eq!(
            (disk.torn, disk.missing(BLOCKS)),
            (0, Vec::new()),
            "{volume}"
        );
        disk.last()
    }

    /// The content of a volume, from `volume export`.
    pub(super) fn content(&self, volume: &str) -> Vec<u8> {
        let file = self.lab.dir().join("export.raw");
        self.run(0, &format!("volume export {volume} {}", file.display()));
        let content = fs::read(&file).unwrap();
        fs::remove_file(file).unwrap();
        content
    }

    /// The ID of the first volume of a VM.
    pub(super) fn disk_of(&self, vm: &str) -> String {
        string(&self.vm(0, vm)["disks"][0]["volume"]["id"])
    }

    /// The ID of the first volume of the latest snapshot.
    pub(super) fn latest_snapshot(&self) -> String {
        let list = self.run(0, "vm snapshots");
        let latest = items(&list).last().unwrap();
        latest["volumes"][0]["id"].as_str().unwrap().into()
    }
}

#[test]
fn a_snapshot_follows_its_vm_and_a_rollback_returns_to_it_with_or_without_memory() {
    let cluster = Cluster::of(2);
    cluster.run(0, "volume create v --size 32M");
    cluster.run_with_volume(FAST_WRITES);
    let flushed = cluster.await_flush(0);
    let job = cluster.run(1, "vm snapshot g disks");
    assert_eq!(job["result"]["consistency"], "crash", "{job}");
    assert_contains(&string(&job["result"]["notes"][0]), "guest agent");
    assert!(
        job["result"]["stored_bytes"].as_u64() < Some(2 << 20),
        "only the written blocks take space: {job}"
    );
    let moment = cluster.moment_of(&cluster.latest_snapshot());
    assert!(moment >= flushed);
    cluster.fails(0, "vm snapshot g disks", "already");
    cluster.fails(0, "vm snapshot g delete disks", "--delete");
    cluster.fails(0, "vm snapshot --all disks", "already");
    cluster.fails(
        0,
        &format!("volume delete {}", cluster.latest_snapshot()),
        "snapshot g.disks",
    );
    cluster.await_flush(0);
    cluster.run(0, "vm snapshot g warm --memory");
    let warm = cluster.moment_of(&cluster.latest_snapshot());

    cluster.run(0, "node drain a --wait");
    cluster.until("the drained node has no data", |cluster| {
        let files = cluster.copies(0, "");
        files.iter().all(|name| name.contains("pool"))
    });
    cluster.fails(0, "vm rollback g disks", "--yes");
    cluster.run(0, "vm rollback g disks --yes");
    assert_eq!(cluster.found_after_boot(1), moment);

    // The guest compares its disk with what its memory says.
    let before = cluster.sockets(1);
    cluster.run(0, "vm rollback g warm --yes");
    cluster.until("it has one new process", |cluster| {
        cluster.sockets(1).len() == 1 && cluster.sockets(1) != before
    });
    assert!(cluster.await_flush(1) > warm);
    assert_eq!(cluster.last_line(1, "blk-verify "), None);
    assert_eq!(field(&cluster.last_line(1, "blk ").unwrap(), "run"), 1);

    cluster.fails(0, "vm delete g --volumes --yes", "stop");
    cluster.run(0, "vm snapshot g warm --delete");
    cluster.run(0, "vm stop g --force");
    cluster.fails(0, "vm delete g --yes", "snapshot g.disks");
    cluster.run(0, "vm delete g --volumes --yes");
    cluster.until("no volume is left", |cluster| {
        cluster.names("volume").is_empty()
    });
}

#[test]
fn the_old_disk_of_a_rollback_can_be_restored_until_its_space_is_needed() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(1);
    let [pool, image] = ["small", "image"].map(|name| cluster.lab.dir().join(name));
    let path = pool.display();
    shell(&format!("mkdir {path}"));
    shell(&format!("mount -t tmpfs -o size=30m,mode=700 none {path}"));
    cluster.run(0, &format!("pool create small --kind local --path {path}"));
    cluster.reached_by("small", 1);
    let [before, after] = [1, 2].map(|byte| vec![byte; 8 << 20]);
    fs::write(&image, &before).unwrap();
    cluster.run(
        0,
        &format!("volume create v --pool small --from {}", image.display()),
    );
    cluster.create_with("g", WRITES, "--disk v --no-start");
    cluster.run(0, "vm snapshot g before");
    let id = cluster.disk_of("g");
    fs::write(pool.join(&id), &after).unwrap();

    cluster.run(0, "vm rollback g before --yes");
    let retained = |cluster: &Cluster| {
        cluster.volume(0, "v")["retained"][0]["name"]
            .as_str()
            .map(String::from)
    };
    let copy = retained(&cluster).unwrap();
    cluster.run(0, &format!("volume retained restore {copy} old"));
    assert!(cluster.content("old") == after && cluster.content(&id) == before);
    cluster.run(0, "volume delete old --yes");

    // The pool holds three copies, so the second rollback needs the space that the first has retained.
    cluster.run(0, "vm rollback g before --yes");
    cluster.run(0, "vm rollback g before --yes");
    assert_eq!(cluster.disk_of("g"), id);
    assert!(retained(&cluster).is_some());
    fs::write(pool.join("filler"), vec![1; 4 << 20]).ok();
    cluster.until("the copy yields", |cluster| retained(cluster).is_none());
    unmount(&pool, UnmountFlags::DETACH).unwrap();
}

#[test]
fn clones_images_and_exports_have_the_content_of_their_vm() {
    let cluster = Cluster::of(1);
    let (_, original) = cluster.import_volume();
    cluster.create_with("g", WRITES, "--disk v --no-start");
    assert_eq!(
        cluster.run(0, "vm snapshot g cold")["result"]["consistency"],
        "stopped"
    );
    cluster.fails(0, "vm snapshot g warm --memory", "not running");
    cluster.run(0, "vm start g");
    cluster.await_flush(0);
    cluster.run(0, "vm clone g old --snapshot cold");
    cluster.run(0, "vm clone g new");
    cluster.fails(0, "vm clone g new", "already");
    assert!(cluster.content(&cluster.disk_of("old")) == original);
    let new = cluster.content(&cluster.disk_of("new"));
    assert!(new[..1 << 20] != original[..1 << 20] && new[1 << 20..] == original[1 << 20..]);

    cluster.fails(
        0,
        "image create template --from-vm old --disk other",
        "no such disk",
    );
    cluster.run(0, "image create template --from-vm old");
    cluster.fails(0, "image create template --from-vm old", "already");
    let template = cluster.run(0, "image show template");
    assert_eq!(template["sha256"], hex(&ring::digest::SHA256, &original));
    cluster.run(0, "volume create from-template --image template");
    assert!(cluster.content("from-template") == original);

    let [image, raw] =
        ["disk.qcow2", "image"].map(|name| cluster.lab.dir().join(name).display().to_string());
    cluster.run(0, &format!("volume export from-template {image}"));
    cluster.fails(0, &format!("volume export v {image}"), "not a new file");
    for arguments in [
        &["check", "-f", "qcow2", &image][..],
        &["compare", &image, &raw],
    ] {
        let Ok(output) = Command::new("qemu-img").args(arguments).output() else {
            return skipped!("qemu-img is not installed");
        };
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_template_is_not_copied_into_the_reserve_of_another_node() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    let store = cluster.nodes[1].dir.join("disk-images");
    shell(&format!(
        "mount -t tmpfs -o size=64m none {}",
        store.display()
    ));
    fs::write(store.join("filler"), vec![1; 58 << 20]).unwrap();
    cluster.import_volume();
    cluster.create_with("g", WRITES, "--disk v --no-start");
    cluster.run(0, "image create golden --from-vm g");
    let create = "volume create copy --image golden --node b";
    cluster.fails(0, create, "which is reserved");
    fs::remove_file(store.join("filler")).unwrap();
    cluster.run(0, create);
    assert!(cluster.content("copy") == cluster.content("v"));
    unmount(&store, UnmountFlags::DETACH).unwrap();
}

#[test]
fn on_xfs_a_snapshot_of_a_busy_vm_shares_its_extents() {
    if !godwit_testkit::in_own_process_under(&["unshare", "--mount"]) {
        return;
    }
    let cluster = Cluster::of(1);
    let script =
        "truncate -s 1G xfs.img && mkfs.xfs -q xfs.img && mkdir xfs && mount -o loop xfs.img xfs";
    if !shell_succeeds(&format!("cd {} && {script}", cluster.lab.dir().display())) {
        return skipped!("needs mkfs.xfs and loop devices");
    }
    let pool = cluster.lab.dir().join("xfs");
    cluster.run(
        0,
        &format!("pool create xfs --kind local --path {}", pool.display()),
    );
    cluster.reached_by("xfs", 1);
    cluster.run(0, "volume create v --size 32M --pool xfs");
    cluster.run_with_volume(FAST_WRITES);
    for name in ["one", "two", "three"] {
        let flushed = cluster.await_flush(0);
        cluster.run(0, &format!("vm snapshot g {name}"));
        assert!(cluster.moment_of(&cluster.latest_snapshot()) >= flushed);
    }
    cluster.run(0, "vm stop g --force");
    assert_eq!(
        cluster.run(0, "vm snapshot g cold")["result"]["read_bytes"],
        0
    );
    assert!(cluster.content(&cluster.latest_snapshot()) == cluster.content("v"));
    unmount(&pool, UnmountFlags::DETACH).unwrap();
}
