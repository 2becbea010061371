//! Nodes that run and do not reach the others: each in a network namespace of its own, on a wire that is cut.

use std::time::{Duration, Instant};

use godwit_proto::process::GuestState;

use super::networks::{create_guest, create_network, make_bridge, reach};
use super::sites::Site;
use super::witness::{Witness, assert_one_after_the_other};
use super::{Cluster, Leases, NAMES};
use crate::reach::in_own_namespaces;

/// The longest time in which a node that cannot write says so. Far more than it takes.
const AT_ONCE: Duration = Duration::from_secs(20);

/// Who leads, as a node says.
fn leader(cluster: &Cluster, ask: usize) -> Option<usize> {
    let status = cluster.ask(ask, &["cluster", "status"]).document;
    let leader = &status["leader"]["name"];
    NAMES.iter().position(|name| leader == name)
}

fn scheduling(cluster: &Cluster, ask: usize, node: usize) -> String {
    let node = cluster.done(ask, &["node", "show", NAMES[node]]);
    node["scheduling"].to_string()
}

#[test]
fn a_leader_that_is_cut_off_is_replaced_and_says_at_once_that_it_cannot_write() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::at(Site::apart(3));
    let old = cluster.until("somebody leads", |cluster| leader(cluster, 0));
    let others = [(old + 1) % 3, (old + 2) % 3];
    cluster.nodes[old].site.cut();
    for other in others {
        cluster.until("another one leads", |cluster| {
            leader(cluster, other).filter(|leader| *leader != old)
        });
    }
    cluster.done(others[0], &["node", "cordon", NAMES[others[1]]]);
    for command in [&["node", "cordon", NAMES[old]][..], &["vm", "list"]] {
        let asked = Instant::now();
        let refused = cluster.ask(old, command);
        assert_eq!(refused.code, Some(71), "{}", refused.stderr);
        assert!(asked.elapsed() < AT_ONCE, "{:?}", asked.elapsed());
    }
    let known = cluster.ask(old, &["vm", "list", "--stale"]);
    assert_eq!(known.code, Some(0), "{}", known.stderr);

    cluster.nodes[old].site.mend();
    cluster.until("all are one again", |cluster| {
        let status = cluster.ask(old, &["cluster", "status"]).document;
        let ready = status["nodes"]["ready"] == 3;
        (ready && leader(cluster, old) == leader(cluster, others[0])).then_some(())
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
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::formed(Leases::Short, Site::apart(3));
    create_network(&cluster, "lan", "br0", 3);
    create_guest(&cluster, "web", "");
    let old = cluster.until_running(0, "web");
    reach("before");
    let dirs = cluster.nodes.iter().map(|node| node.dir.clone());
    let witness = Witness::of(dirs.collect());
    cluster.until("it was seen running", |cluster| {
        (cluster.processes(old) == [GuestState::Running]).then_some(())
    });
    cluster.nodes[old].site.cut();
    let ask = (old + 1) % 3;
    let new = cluster.until_running_on(ask, "web", |node| node != old);
    // It is there still, and stands still.
    assert_eq!(cluster.processes(old), [GuestState::Paused]);
    assert_eq!(cluster.processes(new), [GuestState::Running]);
    reach("on the other side of the cut");

    cluster.nodes[old].site.mend();
    cluster.until("the stale copy is destroyed", |cluster| {
        cluster.processes(old).is_empty().then_some(())
    });
    reach("after it was mended");
    assert_eq!(cluster.runs_on(ask, "web"), Some(new));
    let runs = witness.end();
    assert_eq!(runs.len(), 2, "{runs:?}");
    assert_one_after_the_other(&runs);
}

#[test]
fn a_guest_on_a_node_that_is_cut_off_for_a_moment_stays_and_goes_on() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::formed(Leases::Short, Site::apart(3));
    create_network(&cluster, "lan", "br0", 3);
    create_guest(&cluster, "web", "");
    let home = cluster.until_running(0, "web");
    let site = &cluster.nodes[home].site;
    for moment in 0..3 {
        reach(&format!("before moment {moment}"));
        site.cut();
        std::thread::sleep(Duration::from_millis(500));
        site.mend();
    }
    reach("in the end");
    let guest = cluster.answered(0, &["vm", "show", "web"]).document;
    assert_eq!(guest["epoch"], 1, "it was taken away: {guest:#}");
    assert_eq!(cluster.processes(home), [GuestState::Running]);
}

/// A guest with much memory under way over slow wires: where from, where to.
fn on_its_way(cluster: &Cluster) -> (usize, usize) {
    create_network(cluster, "lan", "br0", 3);
    create_guest(cluster, "web", "check=128M,rate:500,verify:20000");
    let source = cluster.until_running(0, "web");
    cluster.until_filled(source, "check");
    reach("before");
    for node in &cluster.nodes {
        node.site.slow_down();
    }
    let target = (source + 1) % 3;
    cluster.run(
        source,
        &format!("vm migrate web --target {} --no-wait", NAMES[target]),
    );
    // Memory takes ten seconds.
    let migration = cluster.run(source, "migration list")["items"][0]["id"].take();
    let progress = cluster
        .api(source)
        .migration_progress(migration.as_str().unwrap());
    cluster.until("memory is being copied", |_| {
        (progress.wait().ok()?.progress?["sent_bytes"].as_u64()? > 1 << 20).then_some(())
    });
    assert!(is_moving(cluster, source));
    (source, target)
}

fn is_moving(cluster: &Cluster, ask: usize) -> bool {
    let guest = cluster.done(ask, &["vm", "show", "web"]);
    assert_eq!(guest["state"], "running", "{guest:#}");
    !guest["moving"].is_null()
}

#[test]
fn a_move_under_way_is_followed_and_cancelled_at_any_node() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::at(Site::apart(3));
    let (source, target) = on_its_way(&cluster);
    let ask = 3 - source - target;
    let list = cluster.done(ask, &["migration", "list"]);
    let id = list["items"][0]["id"].as_str().unwrap();
    let sent = |cluster: &Cluster| {
        let now = cluster.api(ask).migration_progress(id).wait().ok()?;
        now.progress?["sent_bytes"].as_u64()
    };
    let before = cluster.until("its source tells how far it is", sent);
    cluster.until("it gets on", |cluster| {
        sent(cluster).filter(|now| *now > before)
    });
    cluster.done(ask, &["migration", "cancel", id]);
    cluster.until("the move is given up", |cluster| {
        (!is_moving(cluster, ask)).then_some(())
    });
    let ended = cluster.done(ask, &["migration", "list"]);
    assert_eq!(ended["items"][0]["phase"], "aborted", "{ended:#}");
    assert_eq!(cluster.runs_on(ask, "web"), Some(source));
    cluster.until("nothing is left at the target", |cluster| {
        cluster.processes(target).is_empty().then_some(())
    });
    reach("after all");
}

#[test]
fn a_guest_whose_target_is_cut_off_while_it_moves_stays_and_nothing_of_it_is_left_there() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::formed(Leases::Short, Site::apart(3));
    let dirs = cluster.nodes.iter().map(|node| node.dir.clone());
    let witness = Witness::of(dirs.collect());
    let (source, target) = on_its_way(&cluster);
    cluster.nodes[target].site.cut();
    cluster.until("the move is given up", |cluster| {
        (!is_moving(cluster, source)).then_some(())
    });
    reach("while the target is away");
    cluster.nodes[target].site.mend();
    cluster.until("nothing is left at the target", |cluster| {
        let left = std::fs::read_dir(cluster.nodes[target].dir.join("guests"));
        (left.unwrap().count() == 0).then_some(())
    });
    assert_eq!(cluster.nodes[target].site.taps(), Vec::<String>::new());
    assert_eq!(cluster.runs_on(target, "web"), Some(source));
    reach("after it was mended");
    assert_eq!(witness.end().len(), 1, "it ran elsewhere");
}

#[test]
fn a_guest_whose_source_is_cut_off_while_it_moves_runs_once_elsewhere() {
    if !in_own_namespaces() {
        return;
    }
    make_bridge();
    let cluster = Cluster::formed(Leases::Short, Site::apart(3));
    let dirs = cluster.nodes.iter().map(|node| node.dir.clone());
    let witness = Witness::of(dirs.collect());
    let (source, target) = on_its_way(&cluster);
    cluster.nodes[source].site.cut();
    cluster.until_running_on(target, "web", |node| node != source);
    reach("while the source is away");
    cluster.nodes[source].site.mend();
    cluster.until("the stale copy is destroyed", |cluster| {
        cluster.processes(source).is_empty().then_some(())
    });
    cluster.until("one tap is left of all", |cluster| {
        let taps = cluster.nodes.iter().map(|node| node.site.taps().len());
        (taps.sum::<usize>() == 1).then_some(())
    });
    reach("after it was mended");
    let runs = witness.end();
    assert_eq!(runs.len(), 2, "{runs:?}");
    assert_one_after_the_other(&runs);
}
