//! The maintenance and removal of a node that has replicas.

use std::fs;

use serde_json::json;

use super::{Cluster, index_of};
use crate::support::assert_contains_all;

#[test]
fn a_node_with_the_last_replica_leaves_only_after_a_drain_has_moved_it() {
    let cluster = Cluster::of(3);
    // The plan moves a replica only to a node that has reported its pool.
    cluster.reached_by("default", 3);
    let run = |line: &str| cluster.run(0, line);
    let (volume, content) = cluster.import_volume();
    run("volume create w --size 4M --node a --replicas 2");
    cluster.until_in_sync("w");

    let plan = |line: &str| {
        let volumes = run(line)["volumes"].take();
        json!([0, 1].map(|index| [&volumes[index]["effect"], &volumes[index]["last_copy"]]))
    };
    assert_eq!(
        plan("node drain a --plan"),
        json!([["unavailable", true], ["degraded", false]])
    );
    assert_eq!(
        plan("node drain a --plan --move-replicas"),
        json!([["moves", true], ["moves", false]])
    );

    run("node drain a");
    for command in ["node remove a", "cluster leave"] {
        let error = cluster.refused(0, command, 66);
        assert_contains_all(&error, &["volume v", "--move-replicas"]);
    }

    run("node drain a --move-replicas");
    assert_eq!(run("volume show w")["replication"]["state"], "in-sync");
    assert!(run("node drain a --plan")["volumes"].is_null());
    let holder = index_of(&run("volume show v")["node"]["name"]).unwrap();
    assert_ne!(holder, 0);
    cluster.await_only_copy(holder, &volume);
    assert!(fs::read(cluster.default_pool(holder).join(&volume)).unwrap() == content);
    run("cluster leave");
}
