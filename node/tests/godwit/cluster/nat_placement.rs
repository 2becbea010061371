//! The NAT network's subnet, and published ports as a placement constraint.

use std::process::Command;

use super::networks::reach_at;
use super::{Cluster, NAMES};
use crate::reach::{in_own_namespaces, shell};
use crate::support::say_skipped;

/// Whether the test runs in its own network, in which the NAT network can be created.
fn can_have_nat() -> bool {
    if !in_own_namespaces() {
        return false;
    }
    shell("ip link set lo up");
    let has_nft = Command::new("nft").arg("--version").output().is_ok();
    if !has_nft {
        say_skipped("nftables is not installed");
    }
    has_nft
}

fn await_network(cluster: &Cluster) {
    cluster.until("every node has the network", |cluster| {
        let list = cluster.done(0, &["network", "list"]);
        (list["items"][0]["nodes"].as_array()?.len() == cluster.nodes.len()).then_some(())
    });
}

#[test]
fn a_new_cluster_avoids_a_routed_subnet_and_another_one_can_be_chosen() {
    if !can_have_nat() {
        return;
    }
    shell("ip route add 10.0.0.0/8 dev lo");
    let cluster = Cluster::of(1);
    let run_in = |prefix: &str| {
        await_network(&cluster);
        let cmdline = format!("net=ip:{prefix}.2/24");
        let nic = ["--net", "default,mac=52:54:67:77:00:02"];
        cluster.create_with(0, "web", "never", &cmdline, &nic);
        let vm = cluster.done(0, &["vm", "show", "web"]);
        assert_eq!(vm["networks"][0]["address"], format!("{prefix}.2"));
        reach_at("0.0.0.0:0", &format!("{prefix}.2:7"), prefix);
        cluster.done(0, &["vm", "stop", "--force", "web"]);
        cluster.done(0, &["vm", "delete", "web"]);
    };
    run_in("172.29.0");
    let create = |name| {
        [
            "network",
            "create",
            name,
            "--nat",
            "--subnet",
            "192.168.50.0/24",
        ]
    };
    let refused = cluster.refused(0, &create("second"), 65);
    assert!(refused.contains("network default"), "{refused}");
    cluster.done(0, &["network", "delete", "default"]);
    cluster.done(0, &create("default"));
    run_in("192.168.50");
    let bridge = shell("ip link show godwit0");
    assert!(bridge.contains("02:67:c0:a8:32:01"), "{bridge}");
}

#[test]
fn vms_that_publish_the_same_port_run_on_different_nodes() {
    if !can_have_nat() {
        return;
    }
    let cluster = Cluster::of(2);
    await_network(&cluster);
    cluster.done(0, &["cluster", "settings", "--strategy", "pack"]);
    let options = ["--net", "default", "--publish", "7000:7/udp"];
    let [one, two] = ["one", "two"].map(|name| {
        cluster.create_with(0, name, "never", "", &options);
        cluster.until_running(0, name)
    });
    assert_ne!(one, two);
    let third = [&["vm", "create", "three"][..], &options].concat();
    for command in [
        &third[..],
        &["vm", "migrate", "one", "--target", NAMES[two]],
    ] {
        let refused = cluster.refused(0, command, 63);
        assert!(refused.contains("7000/udp"), "{refused}");
    }
    cluster.done(0, &["vm", "stop", "--force", "two"]);
    cluster.done(0, &["vm", "migrate", "one", "--target", NAMES[two]]);
}
