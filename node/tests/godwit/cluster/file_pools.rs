//! File-backed pools.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use godwit_testkit::skipped;
use rustix::mount::{UnmountFlags, unmount};

use super::Cluster;
use crate::reach::{in_own_namespaces, shell, shell_succeeds};
use crate::support::items;

/// Says that the test is skipped if not.
pub(super) fn can_mount_pool_files() -> bool {
    let probe = "modprobe -qa loop xfs; grep -qw xfs /proc/filesystems && test -w /dev/loop-control && test -w /sys/block \
                 && grep -q ' /dev devtmpfs ' /proc/mounts";
    let is_possible = shell_succeeds(probe) && Command::new("mkfs.xfs").arg("-V").output().is_ok();
    if !is_possible {
        skipped!("needs mkfs.xfs, a kernel with XFS, and access to its loop devices");
    }
    is_possible
}

#[test]
fn a_pool_file_is_mounted_once_stays_allocated_grows_and_is_deleted() {
    if !can_mount_pool_files() || !in_own_namespaces() {
        return;
    }
    let mut cluster = Cluster::of(1);
    cluster.run(0, "pool create fast --size 512M");
    let list = cluster.run(0, "pool list");
    let pool = items(&list).iter().find(|pool| pool["name"] == "fast");
    let pool = pool.unwrap();
    assert_eq!(pool["status"][0]["shares_blocks"], true);
    let volumes = cluster.nodes[0].dir.join(pool["path"].as_str().unwrap());
    let mount_point = volumes.parent().unwrap();
    let file = mount_point.with_extension("xfs");

    // As if the daemon's mount namespace had ended, while a VM keeps its disk open.
    let disk = tempfile::tempfile_in(&volumes).unwrap();
    cluster.kill(0);
    unmount(mount_point, UnmountFlags::DETACH).unwrap();
    cluster.start(0);
    let mounted = cluster.until("the pool is mounted", |_| fs::metadata(&volumes).ok());
    assert_eq!(mounted.dev(), disk.metadata().unwrap().dev());
    drop(disk);

    cluster.until_ready(0);
    cluster.reached_by("fast", 1);
    cluster.run(0, "pool set fast --size 640M");
    cluster.until("the pool has grown", |_| {
        let space = rustix::fs::statvfs(&volumes).ok()?;
        (space.f_blocks * space.f_frsize > 512 << 20).then_some(())
    });
    shell(&format!("fstrim {} || true", mount_point.display()));
    assert!(fs::metadata(&file).unwrap().blocks() * 512 >= 640 << 20);

    cluster.run(0, "pool delete fast");
    cluster.until("the file is deleted", |_| {
        (!file.parent()?.exists()).then_some(())
    });
}
