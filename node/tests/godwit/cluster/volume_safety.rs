//! No flushed write is lost, whatever happens to a migration, a node or a file.

use std::fs::{self, File};
use std::path::PathBuf;

use godwit_guest::guest_process::client::Client;
use godwit_proto::api::Migration;
use godwit_proto::process::Leaving;
use godwit_proto::replica_file::SAVED_BLOCKS_INFIX;
use rustix::fs::{FlockOperation, fcntl_lock};

use super::{Cluster, HEARTBEAT};
use crate::moving::Hold;
use crate::support::{assert_contains, assert_contains_all, field};

pub(super) const WRITES: &str = "heartbeat=1000 tick=20000 every=200 blk=rate:50,size:1M,flush:1";
/// A migration that switches after its first round.
const MIGRATE: &str =
    "vm migrate g --to b --detach --mode pre-copy --compression off --downtime-limit 60000";

/// Checks a guest's report on its disk writes.
#[track_caller]
pub(super) fn assert_no_write_lost(report: &str) {
    for wrong in ["lost", "repeated", "foreign", "errors"] {
        assert_eq!(field(report, wrong), 0, "{report}");
    }
}

/// So many MiB that do not compress.
pub(super) fn incompressible(mib: u64) -> Vec<u8> {
    // Not `flat_map`, which takes a call per byte without optimization.
    let word = |index: u64| index.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
    Vec::from_iter((0..mib << 17).map(word)).into_flattened()
}

impl Cluster {
    pub(super) fn default_pool(&self, node: usize) -> PathBuf {
        self.nodes[node].dir.join("guest-volumes")
    }

    /// The names of a node's files of a volume, without those that depend on timing. A slow replica may go stale before it is
    /// removed, and is then retained. A resync saves the blocks of writes that were in flight (REP-32).
    pub(super) fn copies(&self, node: usize, volume: &str) -> Vec<String> {
        let files = fs::read_dir(self.default_pool(node)).unwrap().flatten();
        let names = files.map(|file| file.file_name().into_string().unwrap());
        names
            .filter(|name| name.starts_with(volume) && !name.contains(".retained."))
            .filter(|name| !name.contains(SAVED_BLOCKS_INFIX))
            .collect()
    }

    /// Creates volume `v` on the first node from 4 MiB that do not compress. Returns its id and content.
    pub(super) fn import_volume(&self) -> (String, Vec<u8>) {
        let content = incompressible(4);
        let image = self.lab.dir().join("image");
        fs::write(&image, &content).unwrap();
        let created = self.run(0, &format!("volume create v --from {}", image.display()));
        (created["id"].as_str().unwrap().into(), content)
    }

    /// Runs VM `g` with volume `v` on the first node.
    pub(super) fn run_with_volume(&self, cmdline: &str) {
        self.create_with("g", cmdline, "--disk v --node a");
        self.until_running(0, "g");
    }

    fn source_stage(&self) -> Option<Leaving> {
        let mut client = Client::connect(self.sockets(0).first()?).ok()?;
        Some(client.standing().ok()?.departure?.stage)
    }

    /// Waits until `g` has booted again on a node. Returns the last write that it found on its disk.
    pub(super) fn found_after_boot(&self, node: usize) -> u64 {
        self.until("the VM boots again", |cluster| {
            cluster.serial_logs(node).iter().find_map(|log| {
                let line = log.lines().find(|line| line.starts_with("blk-verify "))?;
                (field(line, "run") > 0).then(|| field(line, "last"))
            })
        })
    }

    /// Waits until the only file of a volume is its own on `node`.
    pub(super) fn await_only_copy(&self, node: usize, volume: &str) {
        self.until("one file of the volume is left", |cluster| {
            let is_right = |index| match index == node {
                true => cluster
                    .copies(index, volume)
                    .iter()
                    .filter(|name| !name.ends_with(".replica"))
                    .eq([volume]),
                false => cluster.copies(index, volume).is_empty(),
            };
            (0..cluster.nodes.len()).all(is_right).then_some(())
        });
    }
}

#[test]
fn a_vm_that_never_ran_at_the_target_continues_and_can_migrate_later() {
    let cluster = Cluster::with_chaos(2);
    let (volume, _) = cluster.import_volume();
    cluster.run_with_volume(WRITES);
    let process = cluster.process_ids(0);
    let hold = Hold::before_handover(&cluster.sockets(0)[0]);
    cluster.run(0, MIGRATE);
    cluster.until("the source copies", |cluster| {
        matches!(cluster.source_stage()?, Leaving::Copying).then_some(())
    });
    let _locked = cluster.until("the target's copy is locked", |cluster| {
        let copy = File::open(cluster.default_pool(1).join(&volume))?;
        fcntl_lock(&copy, FlockOperation::NonBlockingLockShared)?;
        std::io::Result::Ok(copy)
    });
    drop(hold);
    let migration = cluster.api(0).show::<Migration>("g-2").raw();
    cluster.until("the migration is aborted", |_| {
        migration
            .wait()
            .is_ok_and(|found| found["phase"] == "aborted")
    });
    cluster.await_only_copy(0, &volume);
    cluster.until_running(0, "g");
    assert_eq!(cluster.process_ids(0), process);
    cluster.run(0, "vm migrate g --to b");
    cluster.await_only_copy(1, &volume);
}

#[test]
fn a_volume_whose_file_is_missing_does_not_become_a_blank_disk() {
    let cluster = Cluster::of(1);
    let (imported, _) = cluster.import_volume();
    let blank = cluster.run(0, "volume create w --size 1M");
    cluster.create_with("used", HEARTBEAT, "--disk w");
    cluster.run(0, "vm stop used --force");
    cluster.create_with("new", HEARTBEAT, "--disk v --no-start");
    for (vm, volume) in [("used", blank["id"].as_str().unwrap()), ("new", &imported)] {
        let file = cluster.default_pool(0).join(volume);
        let aside = cluster.lab.dir().join(vm);
        fs::rename(&file, &aside).unwrap();
        let error = cluster.refused(0, &format!("vm start {vm}"), 13);
        assert_contains_all(&error, &[volume, "missing"]);
        assert!(!file.exists());
        fs::rename(&aside, &file).unwrap();
        cluster.until_running(0, vm);
    }
}

#[test]
fn a_leftover_copy_is_reported_and_kept_and_does_not_block_a_migration() {
    let cluster = Cluster::of(2);
    let (volume, _) = cluster.import_volume();
    cluster.run_with_volume(HEARTBEAT);
    fs::write(cluster.default_pool(1).join(&volume), "left over").unwrap();
    cluster.run(0, "vm migrate g --to b");
    let aside = cluster.until("the node reports the file", |cluster| {
        let mut copies = cluster.copies(1, &volume).into_iter();
        let aside = copies.find(|name| name.contains(".stale."))?;
        let usage = cluster.api(1).usage().raw().wait().ok()?;
        usage.to_string().contains(&aside).then_some(aside)
    });
    let doctor = format!("doctor --data-dir {}", cluster.nodes[1].dir.display());
    assert_contains(&cluster.ask(1, &doctor).document.to_string(), &aside);
    assert_eq!(
        fs::read(cluster.default_pool(1).join(aside)).unwrap(),
        b"left over"
    );
}

#[test]
fn a_volume_of_a_removed_node_can_be_deleted() {
    let mut cluster = Cluster::with_short_leases(2);
    cluster.run(0, "volume create v --size 1M --node b");
    cluster.kill(1);
    cluster.until_lost(0, 1);
    cluster.run(0, "node remove b --force");
    cluster.run(0, "volume delete v");
    assert_eq!(cluster.names("volume"), [""; 0]);
}
