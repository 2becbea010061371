//! Replicated volumes on nodes that share nothing. `chaos-tests/scenarios` has the power cuts.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::process::Command;

use godwit_guest::guest_process::spawn::GuestProcess;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::volume_safety::{WRITES, assert_no_write_lost};
use super::{Cluster, NAMES, index_of};
use crate::support::{field, names, open_for_writing, succeed};

impl Cluster {
    fn replication(&self, node: usize) -> Value {
        self.volume(node, "v")["replication"].clone()
    }

    /// Waits until `v` has exactly `count` replicas, all in sync, and returns their nodes.
    pub(super) fn await_in_sync(&self, node: usize, count: usize) -> Vec<usize> {
        self.until("the replicas are in sync", |cluster| {
            let replication = cluster.replication(node);
            let replicas = replication["replicas"].as_array()?;
            let in_sync = replicas.iter().filter(|one| one["state"] == "in-sync");
            let nodes = Vec::from_iter(in_sync.filter_map(|one| index_of(&one["node"]["name"])));
            (replicas.len() == count && nodes.len() == count).then_some(nodes)
        })
    }

    /// Waits until the VM on `node` has flushed another write, and returns that.
    pub(super) fn await_flush(&self, node: usize) -> u64 {
        let durable = |cluster: &Self| {
            let line = cluster.last_line(node, "blk ")?;
            assert_no_write_lost(&line);
            Some(field(&line, "durable"))
        };
        let before = self.until("the VM writes", durable);
        self.until("the VM flushes", |cluster| {
            durable(cluster).filter(|now| *now > before)
        })
    }

    /// The names of the directories of a node's replica servers.
    fn replica_servers(&self, node: usize) -> Vec<String> {
        names(&self.nodes[node].dir.join("replica-servers"))
    }

    fn replica_server(&self, node: usize) -> Pid {
        let name = &self.replica_servers(node)[0];
        let socket = format!("replica-servers/{name}/mirror.sock");
        let server = GuestProcess::adopt(&self.nodes[node].dir.join(socket));
        Pid::from_raw(server.unwrap().pid()).unwrap()
    }

    fn await_identical(&self, files: &[PathBuf]) {
        self.until("the replicas are identical", |_| {
            let first = fs::read(&files[0]).ok();
            first.is_some() && files[1..].iter().all(|file| fs::read(file).ok() == first)
        });
    }
}

#[test]
fn a_running_vm_gains_a_replica_and_fails_over_with_every_flushed_write() {
    let mut cluster = Cluster::of(3);
    let (volume, content) = cluster.import_volume();
    cluster.run_with_volume(WRITES);
    super::firewall::enable_failover(&cluster, "g");
    let other = cluster.await_in_sync(0, 2)[1];
    let server = cluster.replica_server(other).as_raw_nonzero();
    let status = fs::read_to_string(format!("/proc/{server}/status")).unwrap();
    assert!(
        status.contains("Seccomp:\t2"),
        "the server is not jailed: {status}"
    );

    let flushed = cluster.await_flush(0);
    cluster.lab.kill_node(0);
    assert!(cluster.found_after_boot(other) >= flushed);
    cluster.await_flush(other);
    assert_eq!(cluster.replication(other)["state"], "degraded");

    cluster.start(0);
    cluster.await_in_sync(other, 2);
    let resynced = cluster.replication(other)["replicas"][0]["resync_bytes"]
        .as_u64()
        .unwrap();
    assert!(
        resynced < content.len() as u64 / 3,
        "the guest writes only to a quarter: {resynced}"
    );
    cluster.run(other, "vm stop g --force");
    cluster.await_identical(&[0, other].map(|node| cluster.default_pool(node).join(&volume)));
    cluster.run(other, "vm delete g --volumes --yes");
    cluster.until("no file and no server is left", |cluster| {
        let is_clean = |node: usize| {
            cluster.copies(node, &volume).is_empty() && cluster.replica_servers(node).is_empty()
        };
        is_clean(0) && is_clean(other)
    });
}

#[test]
fn a_replica_outlives_its_daemon_is_dropped_when_it_hangs_and_carries_migrations() {
    let mut cluster = Cluster::of(2);
    let (volume, _) = cluster.import_volume();
    cluster.run_with_volume(WRITES);
    cluster.refuses(0, "volume set v --replicas 3", 65, "add a node");
    cluster.run(0, "volume set v --replicas 2");
    cluster.await_in_sync(0, 2);
    let server = cluster.replica_server(1);
    cluster.kill(1);
    cluster.await_flush(0);
    cluster.start(1);
    cluster.until_ready(1);

    kill_process(server, Signal::STOP).unwrap();
    cluster.await_event("the replica on node b is out of sync");
    cluster.await_flush(0);
    kill_process(server, Signal::CONT).unwrap();
    cluster.await_in_sync(0, 2);

    assert_eq!(cluster.replica_server(1), server, "the server was replaced");
    cluster.until("the primary has no server", |cluster| {
        cluster.replica_servers(0).is_empty()
    });
    let replica = File::open(cluster.default_pool(1).join(&volume)).unwrap();
    cluster.run(0, "vm migrate g --to b");
    cluster.await_flush(1);
    cluster.await_in_sync(0, 2);
    assert_eq!(
        replica.metadata().unwrap().nlink(),
        1,
        "the replica was not reused"
    );
    cluster.run(0, "volume set v --replicas 1");
    cluster.await_only_copy(1, &volume);
    let mode = if godwit_vmm::memory::post_copy::check().is_ok() {
        "post-copy"
    } else {
        "pre-copy"
    };
    cluster.run(0, &format!("vm migrate g --to a --mode {mode}"));
    cluster.await_flush(0);
    cluster.await_only_copy(0, &volume);
}

#[test]
fn a_volume_moves_to_another_pool_while_its_vm_writes() {
    let cluster = Cluster::of(1);
    let (volume, content) = cluster.import_volume();
    let fast = cluster.create_pool("fast", "local");
    for (kind, path) in [("local", "fast/"), ("local", "link"), ("shared", "link")] {
        let (link, path) = (cluster.lab.dir().join("link"), cluster.lab.dir().join(path));
        std::os::unix::fs::symlink(&fast, &link).unwrap();
        let second = format!("pool create second --kind {kind} --path {}", path.display());
        cluster.fails(0, &second, "already belongs to");
        fs::remove_file(link).unwrap();
    }
    cluster.run_with_volume(WRITES);
    let process = cluster.process_ids(0);
    cluster.run(0, "volume move v --pool fast");
    cluster.until("the old file is deleted", |cluster| {
        cluster.copies(0, &volume).is_empty()
    });
    let flushed = cluster.await_flush(0);
    assert_eq!(cluster.process_ids(0), process);
    assert!(fs::read(fast.join(&volume)).unwrap()[2 << 20..] == content[2 << 20..]);

    cluster.run(0, "vm stop g --force");
    cluster.run(0, "volume move v --pool default");
    cluster.run(0, "vm start g");
    assert!(cluster.found_after_boot(0) >= flushed);
}

#[test]
fn replicas_that_are_deleted_replaced_or_corrupted_by_hand_are_rebuilt() {
    let mut cluster = Cluster::of(2);
    let (volume, _) = cluster.import_volume();
    cluster.run(0, "volume set v --replicas 2");
    let files = [
        cluster.default_pool(0).join(&volume),
        cluster.default_pool(1).join(&volume),
        cluster.lab.dir().join("image"),
    ];
    let await_repair = |cluster: &Cluster| {
        cluster.await_identical(&files);
        cluster.await_in_sync(0, 2);
    };
    await_repair(&cluster);

    // A resync would overwrite a marked region.
    cluster.until("the marks are cleared", |_| {
        let marks = |file: &PathBuf| fs::read(file.with_extension("replica")).unwrap()[4096];
        files[..2].iter().all(|file| marks(file) == 0)
    });
    // Nothing notices this while the node is down.
    cluster.lab.kill_node(1);
    let file = open_for_writing(&files[1]);
    file.write_all_at(b"rot", 1 << 20).unwrap();
    cluster.start(1);
    cluster.until_ready(1);
    let damaged = fs::read(&files[1]).unwrap();
    cluster.refuses(0, "volume scrub v", 13, "no majority");
    cluster.run(0, "volume discard-replica v --node b --yes");
    await_repair(&cluster);
    assert!(fs::read(files[1].with_extension("retained.2")).unwrap() == damaged);
    cluster.run(0, "volume scrub v");

    fs::remove_file(&files[1]).unwrap();
    await_repair(&cluster);

    let other = cluster.lab.dir().join("other");
    fs::write(&other, vec![7; 4 << 20]).unwrap();
    fs::rename(other, &files[0]).unwrap();
    await_repair(&cluster);
    let copies = cluster.copies(0, &volume);
    let is_kept = copies.iter().any(|name| name.contains(".stale."));
    assert!(is_kept, "the operator's file was not kept");
}

#[test]
fn pools_that_are_copied_to_new_disks_keep_their_replicas_and_snapshots() {
    let mut cluster = Cluster::of(2);
    let (volume, _) = cluster.import_volume();
    cluster.run_with_volume(WRITES);
    cluster.run(0, "volume set v --replicas 2");
    cluster.await_in_sync(0, 2);
    let flushed = cluster.await_flush(0);
    cluster.run(0, "vm snapshot g s");
    assert_eq!(
        cluster.run(0, "vm snapshots g")["items"][0]["degraded"],
        false
    );
    cluster.run(0, "vm stop g --force");
    (0..2).for_each(|node| cluster.lab.kill_node(node));
    for (node, option) in [(0, "-a"), (1, "-r")] {
        let pool = cluster.default_pool(node);
        let old = cluster.lab.dir().join(format!("old-{node}"));
        fs::rename(&pool, &old).unwrap();
        succeed(Command::new("cp").arg(option).args([old, pool]));
    }
    (0..2).for_each(|node| cluster.start(node));
    (0..2).for_each(|node| cluster.until_ready(node));
    cluster.await_in_sync(0, 2);
    cluster.run(0, "volume scrub v");
    assert_eq!(
        [0, 1].map(|node| cluster.copies(node, &volume).len()),
        [2, 2],
        "a copy was set aside"
    );
    cluster.run(0, "vm rollback g s --yes");
    assert_eq!(cluster.replication(0)["state"], "in-sync");
    cluster.run(0, "vm start g");
    assert!(cluster.found_after_boot(cluster.until_running(0, "g")) >= flushed);
}

#[test]
fn a_stale_replica_is_used_only_by_force() {
    let mut cluster = Cluster::of(3);
    cluster.import_volume();
    cluster.create_with("g", WRITES, "--failover restart --disk v --node a");
    let other = cluster.await_in_sync(0, 2)[1];
    let (flushed, server) = (cluster.await_flush(0), cluster.replica_server(other));
    kill_process(server, Signal::STOP).unwrap();
    cluster.until("the replica is dropped", |cluster| {
        cluster.replication(0)["state"] == "degraded"
    });
    cluster.lab.kill_node(0);
    kill_process(server, Signal::CONT).unwrap();
    cluster.until("the volume is unavailable", |cluster| {
        cluster.replication(other)["state"] == "unavailable"
    });

    let recover = format!("volume recover v --node {}", NAMES[other]);
    cluster.fails(other, &recover, "--force");
    assert!(
        cluster.sockets(other).is_empty(),
        "the VM started on stale data"
    );
    cluster.run(other, &format!("{recover} --force"));
    assert!(cluster.found_after_boot(other) >= flushed);
    cluster.start(0);
    cluster.await_in_sync(other, 2);
}

#[test]
fn a_volume_from_before_the_upgrade_gets_replicas_afterwards() {
    let mut cluster = Cluster::before_upgrade(2);
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    cluster.refused(0, "volume set v --replicas 2", 80);
    cluster.kill(0);
    cluster.lab.set_command(0, vec![super::GODWIT.into()]);
    cluster.start(0);
    cluster.until_ready(0);
    cluster.until("the volume is converted", |cluster| {
        cluster.replication(0).is_object()
    });
    cluster.run(0, "volume set v --replicas 2");
    cluster.await_in_sync(0, 2);
    cluster.run(0, "vm migrate g --to b");
    cluster.await_flush(1);
}
