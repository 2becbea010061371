//! What the HTTP API tells without being asked again: usage, and how a migration goes.

use rustix::process::Signal;
use serde_json::Value;

use super::{Cluster, NAMES};
use crate::support::PATIENCE;

impl Cluster {
    /// How much a migration has sent so far, according to a node.
    pub(super) fn sent_bytes(&self, index: usize, id: &str) -> Option<u64> {
        let now = self.api(index).migration_progress(id).wait().ok()?;
        now.progress?["sent_bytes"].as_u64()
    }

    /// The progress samples of a migration, until it finishes.
    pub(super) fn watch_migration(
        &self,
        index: usize,
        name: &str,
    ) -> impl Iterator<Item = Value> + use<> {
        let samples = self.api(index).watch_migration(name);
        samples.idle_timeout(PATIENCE).map(Result::unwrap)
    }
}

#[test]
fn usage_of_all_guests_is_told_at_each_node_and_a_node_that_hangs_keeps_nobody_waiting() {
    let cluster = Cluster::of(3);
    for name in NAMES[..3].iter() {
        let there = format!("--node {name}");
        cluster.create_with(&format!("on-{name}"), "heartbeat=200", &there);
    }
    cluster.until("all guests are told of", |cluster| {
        let usage = cluster.api(1).usage().wait().ok()?;
        (usage.nodes.len() == 3 && usage.guests.len() == 3).then_some(())
    });
    cluster.signal(2, Signal::STOP);
    let lines = cluster.api(0).watch_usage().idle_timeout(PATIENCE);
    let without = lines.map(Result::unwrap).find(|line| line.nodes.len() == 2);
    cluster.signal(2, Signal::CONT);
    assert_eq!(without.unwrap().guests.len(), 2);
}

#[test]
fn a_migration_is_measured_from_its_first_round_and_told_at_a_node_that_takes_no_part() {
    let cluster = Cluster::of(3);
    // Its memory does not get smaller on the wire.
    let writes = "heartbeat=500 check=8M,rate:100";
    cluster.create_with("web", writes, "--node a");
    cluster.until_filled("web");
    let slowly = "--bandwidth 2M --compression off --no-wait";
    cluster.run(0, &format!("vm migrate web --target b {slowly}"));
    let list = cluster.run(2, "migration list");
    let name = list["items"][0]["name"].as_str().unwrap().to_owned();
    let readings: Vec<Value> = cluster.watch_migration(2, &name).collect();
    let told = format!("{readings:#?}");
    let times = readings.iter().map(|line| line["at_ms"].as_f64().unwrap());
    let times: Vec<f64> = times.collect();
    assert!(times.is_sorted(), "{told}");
    assert!(readings[0]["round"].as_u64().unwrap() <= 1, "{told}");
    let is_measured = |line: &&Value| {
        let has = |field: &str| line[field].as_f64().is_some_and(|value| value > 0.0);
        let fields = ["link_rate", "dirty_rate", "predicted_downtime_ms", "eta_ms"];
        line["round"] == 1 && fields.into_iter().all(has)
    };
    let measured = readings.iter().filter(is_measured).count();
    assert!(measured > 2, "{told}");
    // A later watch is told the same, and the list has what the receipt says.
    assert!(cluster.watch_migration(1, &name).eq(readings), "{told}");
    let shown = cluster.until("there is a receipt", |cluster| {
        let shown = cluster.run(2, "migration list")["items"][0].clone();
        (shown["has_receipt"] == true).then_some(shown)
    });
    let receipt = cluster.run(2, &format!("migration receipt {name}"));
    assert_eq!(shown["blackout_ms"], receipt["blackout"]["total_ms"]);
    assert!(shown["sent_bytes"].as_u64() > Some(8 << 20), "{shown:#}");
    let guest = cluster.vm(2, "web");
    let reasons = guest["placed"]["reasons"][0].as_str().unwrap();
    assert!(reasons.contains("from node a"), "{guest:#}");
}

#[test]
fn the_leader_tells_which_voter_does_not_answer() {
    let mut cluster = Cluster::of(3);
    let leader = cluster.leader(0);
    let reachable = |cluster: &Cluster, voter: usize| {
        // A busy machine can cause an election.
        let status = cluster.status(cluster.leader(leader));
        let voters = status["voters"].as_array()?.clone();
        let found = voters.into_iter().find(|one| one["name"] == NAMES[voter])?;
        found["reachable"].as_bool()
    };
    let (gone, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.until("all answer", |cluster| {
        (0..3).all(|voter| reachable(cluster, voter) == Some(true))
    });
    cluster.kill(gone);
    cluster.until("only that one is missed", |cluster| {
        let found = [gone, other, leader].map(|voter| reachable(cluster, voter));
        found == [false, true, true].map(Some)
    });
}
