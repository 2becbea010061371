//! Drains as their users see them: the plan, what is held up, and the way back.

use super::{CHECKS_MEMORY, Cluster};

#[test]
fn a_drain_does_what_its_plan_says_names_who_stays_and_is_undone() {
    let cluster = Cluster::of(3);
    for name in ["one", "two", "three"] {
        cluster.create_with(0, name, "never", CHECKS_MEMORY, &["--node", "a"]);
    }
    cluster.done(0, &["node", "set", "a", "--label", "disk=fast"]);
    let pinned = ["--node", "a", "--node-selector", "disk=fast"];
    cluster.create_with(0, "pinned", "never", CHECKS_MEMORY, &pinned);

    let plan = cluster.done(1, &["node", "drain", "a", "--plan"]);
    let steps = plan["steps"].as_array().unwrap();
    assert_eq!(steps.len(), 3, "{plan:#}");
    assert_eq!(plan["blocked"][0]["guest"]["name"], "pinned");
    let refused = cluster.refused(1, &["node", "drain", "a", "--retain", "60"], 63);
    assert!(
        refused.contains("1 of 4 VMs are still running"),
        "{refused}"
    );
    assert!(refused.contains("with disk=fast"), "{refused}");
    for step in steps {
        let name = step["guest"]["name"].as_str().unwrap();
        let guest = cluster.done(2, &["vm", "show", name]);
        assert_eq!(guest["node"], step["target"], "{guest:#}");
        assert_eq!(guest["state"], "running");
    }
    let stays = cluster.done(2, &["vm", "show", "pinned"]);
    assert_eq!(
        (&stays["node"]["name"], &stays["state"]),
        (&"a".into(), &"running".into())
    );

    // Nothing begins while it is paused, also when the last guest could go.
    cluster.done(0, &["node", "drain", "a", "--pause"]);
    cluster.done(0, &["node", "set", "b", "--label", "disk=fast"]);
    let paused = cluster.refused(0, &["node", "drain", "a", "--timeout", "1"], 44);
    assert!(paused.contains("is not empty after 1 s"), "{paused}");
    cluster.done(0, &["node", "drain", "a", "--resume"]);
    cluster.done(0, &["node", "drain", "a", "--retain", "60"]);
    let node = cluster.done(0, &["node", "show", "a"]);
    assert_eq!(node["guests"], 0);

    let back = cluster.done(0, &["node", "restore", "a"]);
    assert_eq!(back["guests"].as_array().unwrap().len(), 4, "{back:#}");
    let node = cluster.done(0, &["node", "show", "a"]);
    assert_eq!(
        (&node["guests"], &node["scheduling"]),
        (&4.into(), &"enabled".into())
    );
}
