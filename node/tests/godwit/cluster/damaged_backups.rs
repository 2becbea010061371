//! Getting data out of a backup that is damaged, or whose file systems Godwit cannot read.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use godwit_testkit::{observed, skipped, until};

use super::Cluster;
use super::volume_safety::{WRITES, incompressible};
use crate::reach::in_own_namespaces;
use crate::support::{assert_contains, field, items};

/// The packs of a repository, smallest first.
fn packs(repository: &Path) -> Vec<PathBuf> {
    let paths = |dir: &Path| {
        fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let mut all = Vec::from_iter(paths(&repository.join("data")).flat_map(|dir| paths(&dir)));
    all.sort_by_key(|path| path.metadata().unwrap().len());
    all
}

#[test]
fn a_restore_continues_past_a_lost_pack_and_names_the_files() {
    let cluster = Cluster::of(1);
    let path = |name: &str| cluster.lab.dir().join(name).display().to_string();
    let content = incompressible(4);
    fs::create_dir_all(path("root")).unwrap();
    fs::write(path("root/large"), &content).unwrap();
    fs::write(path("root/small"), "intact").unwrap();
    let mkfs = Command::new("/sbin/mkfs.ext4")
        .args(["-d", &path("root"), &path("image"), "16M"])
        .output();
    if mkfs.is_err() {
        return skipped!("mke2fs is not installed");
    }
    let repository = cluster.lab.dir().join("backups");
    cluster.create_target(&repository);
    // A first backup has everything but one chunk of the large file, so that this gets a pack of its own.
    let image = fs::read(path("image")).unwrap();
    let start = image
        .chunks(4096)
        .position(|block| *block == content[2 << 20..][..4096]);
    let lost = start.unwrap() >> 8 << 20;
    let mut expected = image;
    expected[lost..][..1 << 20].fill(0);
    fs::write(path("first"), &expected).unwrap();
    let back_up = |name: &str| {
        cluster.run(0, &format!("volume create {name} --from {}", path(name)));
        cluster.create_with(name, WRITES, &format!("--disk {name} --no-start"));
        cluster.run(0, &format!("backup create {name}"));
        packs(&repository)
    };
    let (before, after) = (back_up("first"), back_up("image"));
    fs::remove_file(after.iter().rfind(|pack| !before.contains(pack)).unwrap()).unwrap();

    cluster.fails(0, "backup restore image --name back", "--skip-damaged");
    let said = cluster
        .answered(0, "backup restore image --name back --skip-damaged")
        .stderr;
    let listed = cluster.run(0, "backup ls image --lost").to_string();
    for text in [said, listed] {
        assert_contains(&text, "/large");
        assert_contains(&text, &lost.to_string());
        assert!(!text.contains("/small"), "{text}");
    }
    let disk = cluster.disk_of("back");
    assert!(cluster.content(&disk) == expected);
    assert_eq!(
        cluster.volume(0, &disk)["replication"]["scrub_damaged_bytes"],
        1 << 20
    );
    cluster.run(0, &format!("backup extract image /small {}", path("small")));
    assert_eq!(fs::read_to_string(path("small")).unwrap(), "intact");
}

#[test]
fn an_attached_backup_is_read_on_demand_and_its_loss_fails_only_its_reads() {
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
        return skipped!("needs root and /dev/fuse");
    }
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    let repository = cluster.lab.dir().join("backups");
    cluster.create_target(&repository);
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    let flushed = cluster.await_flush(0);
    cluster.run(0, "backup create g");
    cluster.run(0, "vm stop g --force");

    cluster.create_with(
        "rescue",
        "heartbeat=200 blk=size:1M,mode:verify",
        "--no-start",
    );
    cluster.run(0, "backup attach g --to rescue");
    cluster.run(0, "vm start rescue --node b");
    let found = cluster.until_line(1, "blk-verify ");
    assert!(field(&found, "complete") >= flushed, "{found}");
    cluster.fails(
        0,
        "vm snapshot rescue s",
        "has the disk of a backup attached",
    );

    // Neither the VM's migration nor its other disks depend on the target.
    cluster.run(0, "backup attach g --to rescue");
    fs::rename(&repository, repository.with_extension("away")).unwrap();
    cluster.migrate(0, "rescue", 0);
    let until_problems = |expected: &[&str], detail: &str| {
        until("the problems are as expected", || {
            let problems = cluster.api(0).problems().wait().unwrap().items;
            let of_vms = Vec::from_iter(
                problems
                    .iter()
                    .filter(|one| one.affected[0].name == "rescue"),
            );
            let kinds = of_vms.iter().map(|one| serde_json::json!(one.kind));
            let has_detail = of_vms.iter().all(|one| one.message.contains(detail));
            observed(has_detail && kinds.eq(expected.iter().copied()), &problems)
        });
    };
    cluster.run(0, "vm stop rescue --force");
    cluster.run(0, "vm start rescue");
    until_problems(&["vm-backup-unreadable"], "there is no repository");
    for disk in ["backup1", "backup0"] {
        cluster.run(0, "vm stop rescue --force");
        cluster.run(0, &format!("vm disk remove rescue {disk} --delete"));
        cluster.run(0, "vm start rescue");
    }
    until_problems(&[], "");
    cluster.until("only the original volume is left", |cluster| {
        items(&cluster.run(0, "volume list")).len() == 1
    });
}
