//! Nodes that run and do not reach the others: each in a network namespace of its own, on a wire that is cut.

use std::time::{Duration, Instant};

use godwit_proto::process::GuestState;

use super::networks::{create_guest, create_lan, reach};
use super::sites::Site;
use super::witness::{Witness, assert_one_after_the_other};
use super::{Cluster, Leases, NAMES, index_of};
use crate::reach::in_own_namespaces_with_bridge;

/// The longest time in which a node that cannot write says so. Far more than it takes.
const AT_ONCE: Duration = Duration::from_secs(20);

/// Who leads, as a node says.
fn leader(cluster: &Cluster, ask: usize) -> Option<usize> {
    index_of(&cluster.status(ask)["leader"]["name"])
}

fn scheduling(cluster: &Cluster, ask: usize, node: usize) -> String {
    cluster.node(ask, node)["scheduling"].to_string()
}

#[test]
fn a_leader_that_is_cut_off_is_replaced_and_says_at_once_that_it_cannot_write() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::at(Site::apart(3));
    let old = cluster.leader(0);
    let others = [(old + 1) % 3, (old + 2) % 3];
    cluster.nodes[old].site.cut();
    for other in others {
        cluster.until("another one leads", |cluster| {
            leader(cluster, other).filter(|leader| *leader != old)
        });
    }
    cluster.run(others[0], &format!("node cordon {}", NAMES[others[1]]));
    for command in [&format!("node cordon {}", NAMES[old]), "vm list"] {
        let asked = Instant::now();
        let refused = cluster.ask(old, command);
        assert_eq!(refused.code, Some(71), "{}", refused.stderr);
        assert!(asked.elapsed() < AT_ONCE, "{:?}", asked.elapsed());
    }
    let known = cluster.ask(old, "vm list --stale");
    assert_eq!(known.code, Some(0), "{}", known.stderr);

    cluster.nodes[old].site.reconnect();
    cluster.until("all are one again", |cluster| {
        let status = cluster.status(old);
        let ready = status["nodes"]["ready"] == 3;
        ready && leader(cluster, old) == leader(cluster, others[0])
    });
    let enabled = scheduling(&cluster, others[0], others[0]);
    for ask in 0..3 {
        let written = scheduling(&cluster, ask, others[1]);
        assert_ne!(written, enabled, "what the majority wrote is gone");
        let refused = scheduling(&cluster, ask, old);
        assert_eq!(refused, enabled, "what was refused was done");
    }
}

#[test]
fn a_guest_stops_on_a_node_that_is_cut_off_before_it_runs_elsewhere() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::formed(Leases::Short, Site::apart(3));
    create_lan(&cluster);
    create_guest(&cluster, "web", "");
    let old = cluster.until_running(0, "web");
    reach("before");
    let witness = Witness::of(cluster.lab.data_dirs());
    cluster.until("it was seen running", |cluster| {
        cluster.processes(old) == [GuestState::Running]
    });
    cluster.nodes[old].site.cut();
    let ask = (old + 1) % 3;
    let new = cluster.until_running_on(ask, "web", |node| node != old);
    // It is there still, and stands still.
    assert_eq!(cluster.processes(old), [GuestState::Paused]);
    // Only the new process can respond.
    reach("on the other side of the cut");

    cluster.nodes[old].site.reconnect();
    cluster.until_no_guest_on(old);
    reach("after the link was restored");
    assert_eq!(cluster.until_running(ask, "web"), new);
    let runs = witness.end();
    assert_eq!(runs.len(), 2, "{runs:?}");
    assert_one_after_the_other(&runs);
}

#[test]
fn a_guest_on_a_node_that_is_cut_off_for_a_moment_stays_and_goes_on() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::at(Site::apart(3));
    create_lan(&cluster);
    create_guest(&cluster, "web", "");
    let home = cluster.until_running(0, "web");
    let site = &cluster.nodes[home].site;
    reach("before");
    site.cut();
    // The interval between renewals, so that one of them is lost.
    std::thread::sleep(Duration::from_secs(2));
    site.reconnect();
    cluster.until_ready(home);
    reach("in the end");
    let guest = cluster.vm(0, "web");
    assert_eq!(guest["epoch"], 1, "it was taken away: {guest:#}");
    assert_eq!(cluster.processes(home), [GuestState::Running]);
}

/// Begins a migration that would take half a minute. Returns its source and target.
fn on_its_way(cluster: &Cluster) -> (usize, usize) {
    create_lan(cluster);
    create_guest(cluster, "web", "check=16M,rate:50,verify:500");
    let source = cluster.until_running(0, "web");
    cluster.until_filled("web");
    reach("before");
    let target = (source + 1) % 3;
    let slowly = "--no-wait --bandwidth 512K --compression off";
    let migrate = format!("vm migrate web --target {} {slowly}", NAMES[target]);
    let migration = cluster.run(source, &migrate)["id"].take();
    cluster.until("memory is being copied", |cluster| {
        cluster.sent_bytes(source, migration.as_str().unwrap()) > Some(256 << 10)
    });
    assert!(is_moving(cluster, source));
    (source, target)
}

fn is_moving(cluster: &Cluster, ask: usize) -> bool {
    let guest = cluster.vm(ask, "web");
    assert_eq!(guest["state"], "running", "{guest:#}");
    !guest["moving"].is_null()
}

#[test]
fn a_move_under_way_is_followed_and_cancelled_at_any_node() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::at(Site::apart(3));
    let (source, target) = on_its_way(&cluster);
    let ask = 3 - source - target;
    let list = cluster.run(ask, "migration list");
    let id = list["items"][0]["id"].as_str().unwrap();
    let sent = |cluster: &Cluster| cluster.sent_bytes(ask, id);
    let before = cluster.until("its source tells how far it is", sent);
    cluster.until("it gets on", |cluster| {
        sent(cluster).filter(|now| *now > before)
    });
    cluster.run(ask, &format!("migration cancel {id}"));
    cluster.until("the migration fails", |cluster| !is_moving(cluster, ask));
    let ended = cluster.run(ask, "migration list");
    assert_eq!(ended["items"][0]["phase"], "aborted", "{ended:#}");
    assert_eq!(cluster.runs_on(ask, "web"), Some(source));
    cluster.until_no_guest_on(target);
    reach("after all");
}

#[test]
fn a_guest_whose_target_is_cut_off_while_it_moves_stays_and_nothing_of_it_is_left_there() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::at(Site::apart(3));
    let witness = Witness::of(cluster.lab.data_dirs());
    let (source, target) = on_its_way(&cluster);
    cluster.nodes[target].site.cut();
    cluster.until("the migration fails", |cluster| !is_moving(cluster, source));
    reach("while the target is away");
    cluster.nodes[target].site.reconnect();
    cluster.until("nothing is left at the target", |cluster| {
        let left = std::fs::read_dir(cluster.nodes[target].dir.join("guests"));
        left.unwrap().count() == 0
    });
    assert_eq!(cluster.nodes[target].site.taps(), Vec::<String>::new());
    assert_eq!(cluster.runs_on(target, "web"), Some(source));
    reach("after the link was restored");
    assert_eq!(witness.end().len(), 1, "it ran elsewhere");
}

#[test]
fn a_guest_whose_source_is_cut_off_while_it_moves_runs_once_elsewhere() {
    if !in_own_namespaces_with_bridge() {
        return;
    }
    let cluster = Cluster::formed(Leases::Short, Site::apart(3));
    let witness = Witness::of(cluster.lab.data_dirs());
    let (source, target) = on_its_way(&cluster);
    cluster.nodes[source].site.cut();
    cluster.until_running_on(target, "web", |node| node != source);
    reach("while the source is away");
    cluster.nodes[source].site.reconnect();
    cluster.until_no_guest_on(source);
    cluster.until("one tap is left of all", |cluster| {
        let taps = cluster.nodes.iter().map(|node| node.site.taps().len());
        taps.sum::<usize>() == 1
    });
    reach("after the link was restored");
    let runs = witness.end();
    assert_eq!(runs.len(), 2, "{runs:?}");
    assert_one_after_the_other(&runs);
}
