//! The NAT network's subnet, and published ports as a placement constraint.

use super::networks::{can_have_nat, reach_at, until_all_have};
use super::{Cluster, NAMES};
use crate::reach::shell;

#[test]
fn a_new_cluster_avoids_a_routed_subnet_and_another_one_can_be_chosen() {
    if !can_have_nat() {
        return;
    }
    shell("ip route add 10.0.0.0/8 dev lo");
    let cluster = Cluster::of(1);
    let run_in = |prefix: &str| {
        until_all_have(&cluster, "default");
        let cmdline = format!("net=ip:{prefix}.2/24");
        cluster.create_with("web", &cmdline, "--net default,mac=52:54:67:77:00:02");
        let vm = cluster.vm(0, "web");
        assert_eq!(vm["networks"][0]["address"], format!("{prefix}.2"));
        reach_at("0.0.0.0:0", &format!("{prefix}.2:7"), prefix);
        cluster.run(0, "vm stop --force web");
        cluster.run(0, "vm delete web");
    };
    run_in("172.29.0");
    let create = |name| format!("network create {name} --nat --subnet 192.168.50.0/24");
    cluster.refuses(
        0,
        "network create second --nat --subnet 172.29.7.0/24",
        65,
        "network default",
    );
    cluster.run(0, "network delete default");
    cluster.run(0, &create("default"));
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
    until_all_have(&cluster, "default");
    cluster.run(0, "cluster settings --strategy pack");
    let options = "--net default --publish 7000:7/udp";
    let [one, two] = ["one", "two"].map(|name| {
        cluster.create_with(name, "heartbeat", options);
        cluster.until_running(0, name)
    });
    assert_ne!(one, two);
    for command in [
        format!("vm create three {options}"),
        format!("vm migrate one --target {}", NAMES[two]),
    ] {
        cluster.refuses(0, &command, 63, "7000/udp");
    }
    cluster.run(0, "vm stop --force two");
    cluster.migrate(0, "one", two);
}
