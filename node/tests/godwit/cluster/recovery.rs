//! Nodes that join, or return after their daemon was down.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use godwit_guest::guest_process::disk_lease;
use godwit_proto::api::Node;
use godwit_testkit::stays_true;

use super::{Cluster, NAMES};
use crate::support::names;

fn await_log(cluster: &Cluster, node: usize, from: usize, text: &str) {
    cluster.until(text, |cluster| cluster.log(node)[from..].contains(text));
}

#[test]
fn a_new_node_has_the_default_pool_as_soon_as_it_is_ready() {
    // This returns as soon as both nodes are ready.
    let cluster = Cluster::of(2);
    let node: Node = cluster.api(0).show("b").wait().unwrap();
    assert_eq!(node.pools.len(), 1, "{node:?}");
}

#[test]
fn a_vm_that_holds_its_disk_lease_keeps_running_when_its_lost_node_returns() {
    let mut cluster = Cluster::with_short_leases(3);
    let pool = cluster.create_on_shared_disk("db", "heartbeat=500");
    let home = cluster.until_running(0, "db");
    let (other, processes) = ((home + 1) % 3, cluster.process_ids(home));
    cluster.kill(home);
    cluster.until_lost(other, home);
    let leases = pool.join("leases");
    let lease = leases.join(&names(&leases)[0]);
    let renewals = || Some(disk_lease::read(&lease).ok()??.counter);
    let before = cluster.until("the lease is readable", |_| renewals());
    cluster.until("the VM outlives another lease", |_| {
        renewals().filter(|now| *now > before + 3)
    });
    let vm = cluster.vm(other, "db");
    assert!(
        vm["state"] == "unknown" && vm["node"]["name"] == NAMES[home],
        "{vm:#}"
    );

    cluster.start(home);
    cluster.until_running(other, "db");
    assert_eq!(cluster.process_ids(home), processes);
}

#[test]
fn a_daemon_that_cannot_attach_to_a_vm_process_does_not_start_a_second_one() {
    let mut cluster = Cluster::of(1);
    cluster.create_with("web", "heartbeat=500", "");
    let processes = cluster.process_ids(0);
    cluster.kill(0);
    // A link to itself causes an error that does not mean that the process is gone.
    let socket = cluster.sockets(0).remove(0);
    let aside = socket.with_extension("aside");
    fs::rename(&socket, &aside).unwrap();
    symlink(&socket, &socket).unwrap();
    cluster.lab.start_with(0, |_| {}).unwrap();
    assert_ne!(cluster.ended(0), Some(0));
    fs::rename(aside, socket).unwrap();
    await_log(&cluster, 0, 0, "cannot adopt the VM process");
    cluster.start(0);
    let vm = cluster.until("the daemon measures the VM", |cluster| {
        Some(cluster.vm(0, "web")).filter(|vm| vm["usage"].is_object())
    });
    assert_eq!(vm["epoch"], 1);
    assert_eq!(cluster.process_ids(0), processes);
}

#[test]
fn a_quorum_outage_is_logged_once() {
    let mut cluster = Cluster::with_short_leases(3);
    // The VM pauses without a lease, which the agent tries to report again and again.
    cluster.create_with("web", "heartbeat=500", "--failover restart --node a");
    let from = cluster.log(0).len();
    cluster.kill(1);
    cluster.kill(2);
    await_log(&cluster, 0, from, "lease is not being renewed");
    // Commands are repeated every second.
    let outage = || cluster.log(0).split_off(from);
    let is_logged_once = || outage().matches("lease is not being renewed").count() == 1;
    stays_true(Duration::from_secs(3), "it is logged once", is_logged_once);
    let outage = outage();
    assert!(outage.lines().count() < 15, "{outage}");
    cluster.start(1);
    await_log(&cluster, 0, from, "lease is renewed again");
}
