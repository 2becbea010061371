//! Clusters that have lost their majority, or all of their state.

use std::fs;

use super::volume_safety::WRITES;
use super::{Cluster, HEARTBEAT};
use crate::support::{Ran, assert_contains, cli, ran};

impl Cluster {
    /// Runs `godwit cluster` on a node's directory.
    fn offline(&self, node: usize, command: &str) -> Ran {
        ran(cli(&format!("cluster {command} --data-dir")).arg(&self.nodes[node].dir))
    }

    pub(super) fn offline_fails(&self, node: usize, command: &str, reason: &str) {
        let Ran { code, stderr, .. } = self.offline(node, command);
        assert!(code != 0 && stderr.contains(reason), "{command}: {stderr}");
    }

    pub(super) fn offline_works(&self, node: usize, command: &str) -> String {
        let done = self.offline(node, command);
        done.assert_success();
        done.stderr
    }
}

#[test]
fn a_minority_recovers_on_its_newest_node_and_locks_the_others_out() {
    let mut cluster = Cluster::with_short_leases(5);
    cluster.create_with("kept", HEARTBEAT, "--node a");
    cluster.create_with("ha", HEARTBEAT, "--failover restart --node c");
    cluster.create_with("zombie", HEARTBEAT, "--node d");
    let kept = cluster.process_ids(0);
    let recover = "recover --lost c,d,e --yes";
    cluster.kill(1);
    cluster.offline_fails(1, recover, "but they respond: ");
    cluster.run(0, "volume create late --size 1M");
    cluster.lab.kill_node(2);
    cluster.kill(3);
    cluster.kill(4);
    cluster.offline_fails(1, recover, "node a has a newer state");
    cluster.offline_fails(0, recover, "daemon");
    cluster.kill(0);
    cluster.offline_fails(0, recover, "node b is not named as lost");
    cluster.start(1);
    cluster.offline_fails(0, "recover --lost e --yes", "majority");
    cluster.offline_fails(0, "recover --lost c,d,e", "--yes");
    assert_contains(&cluster.offline_works(0, recover), "zombie");
    cluster.start(0);
    cluster.until("both survivors are ready", |cluster| {
        cluster.status(1)["nodes"] == serde_json::json!({"ready": 2})
    });
    cluster.volume(1, "late");
    assert!(cluster.until_running(1, "ha") < 2);
    assert!(
        cluster.process_ids(0).contains(&kept[0]),
        "a VM on a survivor was restarted"
    );

    for node in 2..5 {
        cluster.lab.start(node).unwrap();
    }
    for node in 2..5 {
        assert_ne!(cluster.ended(node), Some(0));
        assert_contains(&cluster.log(node), "recovered without it");
        cluster.until("its VMs are off", |cluster| {
            cluster.process_ids(node).is_empty()
        });
    }
    cluster.run(0, "vm migrate kept --to b");
}

#[test]
fn a_cluster_returns_from_its_backup_with_its_ca_and_its_volumes() {
    let mut cluster = Cluster::with_short_leases(2);
    let repository = cluster.repository(&cluster.lab.dir().join("state"));
    cluster.create_target(&cluster.lab.dir().join("backups"));
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    let dir = cluster.nodes[0].dir.clone();
    let back_up = format!("cluster backup {repository} --data-dir {}", dir.display());
    cluster.fails(0, &back_up, "--init");
    cluster.run(0, &format!("{back_up} --init"));
    cluster.run(0, "image create newer --from-vm g");
    let restore = format!("restore {repository} --yes");
    // The second time, the counters must not fall back to those of the first.
    let mut epoch = 0;
    for round in 0..2 {
        let flushed = cluster.await_flush(0);
        cluster.lab.kill_node(0);
        cluster.offline_fails(0, &restore, "has a cluster state");
        ["replica", "identity"]
            .iter()
            .for_each(|name| fs::remove_dir_all(dir.join(name)).unwrap());
        if round == 0 {
            cluster.offline_fails(0, &restore, "but they respond: b");
            cluster.lab.kill_node(1);
        }
        let said = cluster.offline_works(0, &restore);
        assert_eq!(said.contains("images that are newer"), round == 0);
        if round == 1 {
            // As if the power had failed between the store and the configuration.
            fs::remove_file(dir.join("config.json")).unwrap();
            fs::create_dir(dir.join("restore.partial")).unwrap();
            cluster.offline_works(0, &restore);
            assert!(!dir.join("restore.partial").exists());
        }
        cluster.start(0);
        cluster.until_ready(0);
        cluster.run(0, "vm start g");
        assert!(cluster.found_after_boot(0) >= flushed);
        let now = cluster.epoch("g");
        assert!(std::mem::replace(&mut epoch, now) < now);
    }
    cluster.run(0, "backup create g");
    cluster.token();
}
