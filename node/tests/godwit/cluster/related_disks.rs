//! Migrations of disks whose blocks the target already has (REP-25, REP-35).

use std::fs;
use std::path::Path;

use super::Cluster;
use super::file_pools::can_mount_pool_files;
use super::volume_safety::{WRITES, incompressible};
use crate::reach::in_own_namespaces;
use crate::support::{items, string};

const MIB: u64 = 1 << 20;

fn used_mib(pool: &Path) -> u64 {
    let space = rustix::fs::statvfs(pool).unwrap();
    (space.f_blocks - space.f_bfree) * space.f_frsize / MIB
}

#[test]
fn a_disk_from_an_image_is_sent_as_its_difference() {
    let cluster = Cluster::of(2);
    let image = cluster.lab.dir().join("base");
    fs::write(&image, incompressible(16)).unwrap();
    let id = string(&cluster.run(0, &format!("image import {}", image.display()))["id"]);
    cluster.until("the target has the image", |cluster| {
        cluster.images_on(1) == [id.clone()]
    });
    let volume = string(&cluster.run(0, "volume create v --image base --node a")["id"]);
    // The guest rewrites its first MiB.
    cluster.create_with("g", WRITES, "--disk v");
    cluster.await_flush(0);
    cluster.until_current_level();
    let forecast = &cluster.run(0, "vm migrate g --target b --dry-run")["forecast"];
    let figure = |key: &str| {
        forecast[key]
            .as_u64()
            .unwrap_or_else(|| panic!("{forecast:#}"))
    };
    assert!(
        (14 * MIB..16 * MIB).contains(&figure("from_image_bytes")),
        "{forecast:#}"
    );
    assert!(figure("disk_wire_bytes") < 3 * MIB, "{forecast:#}");
    // All of the disk would take 32 s.
    cluster.run(0, "vm migrate g --target b --bandwidth 512K --timeout 30");
    let receipt = cluster.receipt(0, &items(&cluster.run(0, "migration list"))[0]);
    let sent = receipt["bytes"]["disks"].as_u64().unwrap();
    assert!(sent < 3 * MIB, "{receipt:#}");
    let arrived = fs::read(cluster.default_pool(1).join(&volume)).unwrap();
    assert!(arrived[1 << 20..] == incompressible(16)[1 << 20..]);
    cluster.until_writes_beyond(1, 0);
}

#[test]
fn clones_share_their_blocks_again_after_a_drain() {
    if !can_mount_pool_files() || !in_own_namespaces() {
        return;
    }
    let mut cluster = Cluster::of(2);
    cluster.until_current_level();
    let target = &cluster.create_fast_pool(24)[1];
    cluster.create_with("one", super::HEARTBEAT, "--disk v --no-start");
    for name in ["two", "three"] {
        cluster.run(0, &format!("vm clone one {name}"));
    }
    let empty = used_mib(target);
    cluster.run(0, "node drain a");
    // The next daemon does what this one has not finished.
    cluster.restart(1);
    cluster.until("the disks take the space of one", |_| {
        (24..40).contains(&used_mib(target).saturating_sub(empty))
    });
    let content = incompressible(24);
    for volume in items(&cluster.run(0, "volume list")) {
        assert!(fs::read(target.join(string(&volume["id"]))).unwrap() == content);
    }
}
