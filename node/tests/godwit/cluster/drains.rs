//! Drains as their users see them: the plan, what is held up, and the way back.

use super::{Cluster, HEARTBEAT};
use crate::support::assert_contains;

#[test]
fn a_drain_does_what_its_plan_says_names_who_stays_and_is_undone() {
    let cluster = Cluster::of(3);
    for name in ["one", "two"] {
        cluster.create_with(name, HEARTBEAT, "--node a");
    }
    cluster.run(0, "node set a --label disk=fast");
    let pinned = "--node a --node-selector disk=fast";
    cluster.create_with("pinned", HEARTBEAT, pinned);

    let plan = cluster.run(1, "node drain a --plan");
    let steps = plan["steps"].as_array().unwrap();
    assert_eq!(steps.len(), 2, "{plan:#}");
    assert_eq!(plan["blocked"][0]["guest"]["name"], "pinned");
    let refused = cluster.refused(1, "node drain a --retain 60", 63);
    assert_contains(&refused, "1 of 3 VMs are still running");
    assert!(refused.contains("with disk=fast"), "{refused}");
    for step in steps {
        let name = step["guest"]["name"].as_str().unwrap();
        let guest = cluster.vm(2, name);
        assert_eq!(guest["node"], step["target"], "{guest:#}");
        assert_eq!(guest["state"], "running");
    }
    let stays = cluster.vm(2, "pinned");
    assert_eq!(stays["node"]["name"], "a");
    assert_eq!(stays["state"], "running");

    // Nothing begins while it is paused, also when the last guest could go.
    cluster.run(0, "node drain a --pause");
    cluster.run(0, "node set b --label disk=fast");
    cluster.refuses(0, "node drain a --timeout 1", 44, "is not empty after 1 s");
    cluster.run(0, "node drain a --resume");
    cluster.run(0, "node drain a --retain 60");
    let node = cluster.node(0, 0);
    assert_eq!(node["guests"], 0);
    // A drain of the empty node must not forget which VMs have left.
    cluster.run(0, "node drain a");

    let back = cluster.run(0, "node restore a");
    assert_eq!(back["guests"].as_array().unwrap().len(), 3, "{back:#}");
    let node = cluster.node(0, 0);
    assert_eq!(node["guests"], 3);
    assert_eq!(node["scheduling"], "enabled");
}
