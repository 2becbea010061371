//! Pools that are too small for a migration, or that fill up under a running VM.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use godwit_client::EventFilter;
use godwit_proto::api::Migration;
use godwit_testkit::stays_true;
use rustix::mount::{UnmountFlags, unmount};
use serde_json::Value;

use super::Cluster;
use super::full_disks::fill;
use super::volume_safety::incompressible;
use crate::reach::{in_own_namespaces, shell};
use crate::support::{assert_contains, assert_contains_all};

/// A node's default pool, on a tmpfs.
pub(super) struct SmallPool(PathBuf);

impl SmallPool {
    pub(super) fn mount(cluster: &Cluster, index: usize, mib: u32) -> Self {
        cluster.reached_by("default", cluster.nodes.len());
        let path = cluster.default_pool(index);
        let dir = path.display();
        // Prepared elsewhere, so that the node never sees the pool without its mark.
        shell(&format!(
            "mkdir {dir}.new
             mount -t tmpfs -o size={mib}m,mode=700 none {dir}.new
             cp -a {dir}/. {dir}.new/
             mount --bind {dir}.new {dir}
             umount {dir}.new"
        ));
        Self(path)
    }

    pub(super) fn resize(&self, mib: u32) {
        shell(&format!(
            "mount -o remount,size={mib}m {}",
            self.0.display()
        ));
    }

    fn files(&self) -> usize {
        fs::read_dir(&self.0).unwrap().count()
    }
}

impl Drop for SmallPool {
    fn drop(&mut self) {
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

impl Cluster {
    /// Waits until a VM is shown as stalled for this reason, and returns it.
    pub(super) fn stalled(&self, name: &str, reason: &str) -> Value {
        self.until(&format!("{name} is stalled"), |cluster| {
            let vm = cluster.vm(0, name);
            (vm["state"] == "paused" && vm["stall"]["reason"] == reason).then_some(vm)
        })
    }

    pub(super) fn await_event(&self, text: &str) {
        self.until(text, |cluster| {
            let filter = EventFilter {
                limit: Some(500),
                ..EventFilter::default()
            };
            let events = cluster.api(0).events(filter).raw().wait().ok()?.to_string();
            events.contains(text).then_some(())
        });
    }
}

#[test]
fn a_migration_needs_space_for_the_allocated_bytes_of_its_disks() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    let pool = SmallPool::mount(&cluster, 1, 8);
    let image = cluster.lab.dir().join("data.raw");
    fs::write(&image, incompressible(12)).unwrap();
    let create = "volume create --node a";
    cluster.run(0, &format!("{create} big --from {}", image.display()));
    cluster.run(0, &format!("{create} thin --size 32M"));
    for name in ["big", "thin"] {
        cluster.create_with(name, "heartbeat=200", &format!("--disk {name}"));
    }

    // Plans and dry runs change nothing. They are polled, because they omit the free space of a node that responds late.
    cluster.until("the plan leaves the large disk behind", |cluster| {
        let plan = cluster.run(1, "node drain a --plan");
        let (blocked, moved) = (&plan["blocked"][0]["guest"], &plan["steps"][0]["guest"]);
        blocked["name"] == "big" && moved["name"] == "thin"
    });
    cluster.until("a dry run is rejected", |cluster| {
        let dry_run = cluster.ask(0, "vm migrate big --to b --dry-run");
        dry_run.code == Some(63)
    });
    for target in ["--to b", ""] {
        let refused = cluster.refused(0, &format!("vm migrate big {target}"), 63);
        assert_contains_all(&refused, &["need 12 MiB", "7 MiB are free"]);
        assert_contains(&refused, "MiB in pool default on node b");
    }

    // The space is there at first, and is taken while the data is copied.
    pool.resize(32);
    let slow = "--detach --bandwidth 128K --compression off";
    let begun = cluster.run(0, &format!("vm migrate big --to b {slow}"));
    let id = begun["id"].as_str().unwrap();
    cluster.until("the source sends", |cluster| {
        cluster.api(0).migration_progress(id).wait().ok()?.progress
    });
    let filler = pool.0.join("filler");
    fs::write(&filler, vec![1; 20 << 20]).unwrap();
    let aborted = cluster.until("the migration is aborted", |cluster| {
        let found = cluster.api(0).show::<Migration>(id).raw().wait().ok()?;
        (found["phase"] == "aborted").then(|| found.to_string())
    });
    assert_contains(&aborted, "pool default has insufficient free space");
    assert_eq!(cluster.runs_on(0, "big"), Some(0));
    cluster.until("the partial copy is deleted", |_| pool.files() == 2);

    // A drain migrates what fits, and the rest when there is space.
    cluster.refuses(0, "node drain a", 63, "insufficient free space");
    fs::remove_file(&filler).unwrap();
    cluster.run(0, "node drain a --wait");
    assert_eq!(cluster.runs_on(0, "big"), Some(1));
}

#[test]
fn a_vm_on_a_full_pool_pauses_and_loses_no_write() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    let pool = SmallPool::mount(&cluster, 0, 8);
    for name in ["db", "doomed"] {
        cluster.run(0, &format!("volume create {name} --node a --size 16M"));
    }
    fill(&pool.0.join("filler"));
    let writes = "heartbeat=20 every=200 blk=rate:50,size:16M,flush:4";
    for name in ["doomed", "db"] {
        cluster.create_with(name, writes, &format!("--disk {name}"));
    }
    cluster.stalled("doomed", "no-space");
    cluster.run(0, "vm stop doomed --force");
    cluster.until("its process is gone", |cluster| {
        cluster.sockets(0).len() == 1
    });

    let vm = cluster.stalled("db", "no-space");
    let message = vm["stall"]["message"].as_str().unwrap();
    assert!(message.contains("pool default on node a"), "{message}");
    cluster.await_event("VM db is paused, out of disk space");
    let metric = r#"godwit_guest_stalled{guest="db",reason="no-space"}"#;
    assert_eq!(cluster.metric(0, metric), Some(1.0));
    let heartbeat = cluster.last_line(0, "heartbeat ");
    // Ten heartbeats, if its vCPU ran.
    stays_true(
        std::time::Duration::from_millis(200),
        "the guest is silent",
        || cluster.last_line(0, "heartbeat ") == heartbeat,
    );

    pool.resize(32);
    cluster.await_event("VM db is no longer stalled");
    cluster.until_writes_beyond(0, 10);
    assert_eq!(cluster.metric(0, metric), Some(0.0));

    cluster.until("the node has reserved space for metadata", |_| {
        (fs::metadata(pool.0.join("godwit-pool.json")).ok()?.blocks() > 64).then_some(())
    });

    // The write that waits migrates with the VM.
    fill(&pool.0.join("more"));
    cluster.stalled("db", "no-space");
    let written = cluster.until_writes_beyond(0, 0);
    cluster.run(0, "vm migrate db --to b");
    cluster.until_writes_beyond(1, written + 50);
    cluster.until_running(0, "db");
}

#[test]
fn a_pool_without_inodes_counts_as_full_and_a_rollback_leaves_its_vm_running() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(1);
    let pool = SmallPool::mount(&cluster, 0, 256);
    cluster.import_volume();
    cluster.run_with_volume("heartbeat=200");
    cluster.run(0, "vm snapshot g s");
    let (epoch, path) = (cluster.epoch("g"), pool.0.display());
    // That is enough for the data of a new disk, but not for its metadata.
    let inodes = rustix::fs::statvfs(&pool.0).unwrap();
    shell(&format!(
        "mount -o remount,nr_inodes={} {path}",
        inodes.f_files - inodes.f_ffree + 2
    ));
    cluster.fails(
        0,
        "vm rollback g s --yes",
        "pool default has no free inodes",
    );
    assert_eq!(
        (cluster.runs_on(0, "g"), cluster.epoch("g")),
        (Some(0), epoch)
    );
    cluster.until("the pool is reported", |cluster| {
        cluster.run(0, "cluster status")["problems"]
            .to_string()
            .contains("df -i")
    });
    shell(&format!("mount -o remount,nr_inodes=1000 {path}"));
    cluster.until("the pool is no longer reported", |cluster| {
        !cluster.run(0, "cluster status")["problems"]
            .to_string()
            .contains("df -i")
    });
    cluster.run(0, "vm rollback g s --yes");
}

#[test]
fn a_full_pool_releases_the_complete_copy_of_a_prepared_drain() {
    if !in_own_namespaces() {
        return;
    }
    let cluster = Cluster::of(2);
    cluster.until_current_level();
    let pool = SmallPool::mount(&cluster, 1, 32);
    let image = cluster.lab.dir().join("data.raw");
    fs::write(&image, incompressible(12)).unwrap();
    let from = image.display();
    cluster.run(0, &format!("volume create data --node a --from {from}"));
    cluster.create_with("g", "heartbeat=200", "--disk data");
    cluster.run(0, "node drain a --prepare");

    fill(&pool.0.join("filler"));
    cluster.until("the copy is deleted", |_| pool.files() == 2);
    let status = cluster.run(0, "node drain a --prepare --plan");
    assert_contains_all(&status.to_string(), &["skipped", "the pool is nearly full"]);
}
