//! The stored history, and the serial log of a VM that has stopped.

use serde_json::Value;

use super::{Cluster, NAMES};

/// The seconds for which `godwit top` has stored samples of an object.
fn sampled(summary: &Value, kind: &str, name: &str) -> u64 {
    let mut all = summary[kind].as_array().into_iter().flatten();
    let found = all.find(|one| one["object"]["name"] == name);
    found
        .and_then(|one| one["sampled_seconds"].as_u64())
        .unwrap_or(0)
}

#[test]
fn the_history_survives_the_removal_of_both_of_its_keepers() {
    let mut cluster = Cluster::of(3);
    cluster.run(0, "cluster settings --rebalance-window 6");
    let names = Vec::from_iter((0..4).map(|number| format!("vm{number}")));
    for name in &names {
        cluster.create_with(name, "heartbeat=1000", "--node a");
    }
    let top = |cluster: &Cluster| cluster.ask(0, "top --since 1h").document;
    cluster.until("the VMs have stored samples", |cluster| {
        let found = top(cluster);
        names.iter().all(|name| sampled(&found, "guests", name) > 0)
    });
    // Node a would otherwise send its last hour again.
    for name in &names {
        cluster.run(0, &format!("vm stop {name} --force"));
    }
    cluster.restart(0);
    cluster.until("node a has a leader", |cluster| {
        cluster.ask(0, "node list").code == Some(0)
    });
    let before = top(&cluster);
    for node in ["c", "b"] {
        cluster.run(0, &format!("node drain {node}"));
        cluster.run(0, &format!("node remove {node} --yes"));
    }
    let after = top(&cluster);
    for name in &names {
        assert!(sampled(&after, "guests", name) >= sampled(&before, "guests", name).max(1));
    }
}

#[test]
fn the_history_survives_a_migration_a_restart_and_a_lost_node() {
    let mut cluster = Cluster::of(3);
    // For a sample each second.
    cluster.run(0, "cluster settings --rebalance-window 6");
    cluster.create_with("web", "heartbeat=100", "--node c");
    let top = |cluster: &Cluster| cluster.ask(0, "top --since 1h --stale").document;
    cluster.until("the VM has stored samples", |cluster| {
        sampled(&top(cluster), "guests", "web") > 0
    });
    cluster.migrate(0, "web", 1);
    cluster.until("the migration is marked", |cluster| {
        let history = cluster
            .api(0)
            .history::<godwit_proto::api::Guest>("web")
            .wait();
        history.is_ok_and(|history| !history.marks.is_empty())
    });
    cluster.run(0, "vm stop web --force");
    let log = cluster.run(0, "vm logs web");
    assert!(log["ended"].is_string() && log["text"] != "", "{log}");

    let before = cluster.until("all keepers respond", |cluster| {
        Some(top(cluster)).filter(|found| found["incomplete"].is_null())
    });
    cluster.restart(0);
    cluster.restart(1);
    cluster.kill(2);
    cluster.until("two nodes have all of the history", |cluster| {
        let after = top(cluster);
        let kept = |kind, name| sampled(&after, kind, name) >= sampled(&before, kind, name).max(1);
        kept("guests", "web") && kept("nodes", NAMES[2])
    });
}
