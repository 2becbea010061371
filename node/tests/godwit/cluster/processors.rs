//! What the vCPUs of guests run on, as a cluster tells it.

use super::Cluster;

#[test]
fn a_node_without_kvm_says_so_and_so_do_its_guests() {
    let mut cluster = Cluster::of(1);
    cluster.kill(0);
    cluster.start_as(0, &["--processor", "software"], &[]);
    cluster.until("the cluster knows", |cluster| {
        let node = cluster.ask(0, &["node", "show", "a"]).document;
        (node["processor"] == "software").then_some(())
    });
    cluster.create(0, "slow", "never");
    cluster.until_running(0, "slow");
    let guest = cluster.done(0, &["vm", "show", "slow"]);
    assert_eq!(guest["processor"], "software");

    // One that needs more than the software processor has is told what is missing.
    let fast = ["vm", "create", "fast", "--cpu", "x86-64-v4"];
    let said = cluster.refused(0, &fast, 63);
    assert!(said.contains("below x86-64-v4"), "{said}");
    let wide = ["vm", "create", "wide", "--vcpus", "9"];
    let said = cluster.refused(0, &wide, 63);
    assert!(said.contains("at most 8 vCPUs per VM (9 needed)"), "{said}");
}
