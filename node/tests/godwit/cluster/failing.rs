//! Daemons stand still, leaders die, majorities are lost.

use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use godwit_client::{Client, Endpoint};
use godwit_proto::process::GuestState;
use godwit_testkit::{Load, claim, observed, stays_true};
use rustix::process::Signal;

use super::{Cluster, HEARTBEAT, NAMES, index_of};
use crate::moving::Hold;
use crate::support::{Background, PATIENCE, cli, free_address, ran};

/// Asks a daemon how its cluster is, as monitoring does; fails when it does not answer.
fn ask_status(socket: &Path) {
    let client = Client::new(Endpoint::socket(socket)).without_retries();
    let status = client.with_timeout(PATIENCE).cluster_status().wait();
    assert!(status.is_ok(), "the daemon is frozen: {status:?}");
}

#[test]
fn a_daemon_that_is_asked_without_pause_answers_while_leaders_change() {
    claim(Load::BUSY);
    let cluster = Cluster::of(3);
    let monitors = [0, 1, 2, 0, 1, 2, 0, 1, 2].map(|index| {
        let socket = cluster.socket(index);
        Background::start(move |is_over| {
            while !is_over.load(Ordering::Relaxed) {
                ask_status(&socket);
            }
        })
    });
    let mut leader = cluster.leader(0);
    for _ in 0..4 {
        let old = leader;
        cluster.signal(old, Signal::STOP);
        leader = cluster.until("another node leads", |cluster| {
            let status = cluster.status((old + 1) % 3);
            index_of(&status["leader"]["name"]).filter(|new| *new != old)
        });
        cluster.signal(old, Signal::CONT);
        cluster.until_quorum(old);
    }
    monitors.into_iter().for_each(Background::end);
}

#[test]
fn a_node_whose_daemon_stands_still_stops_its_guest_before_another_one_starts_it() {
    let cluster = Cluster::with_short_leases(3);
    cluster.create(0, "ha", "restart");
    let old = cluster.until_running(0, "ha");
    let ask = (old + 1) % 3;
    // As when the machine is overloaded, or cut off from the others: its guest process lives on.
    cluster.signal(old, Signal::STOP);
    let new = cluster.until_running_on(ask, "ha", |node| node != old);
    assert_eq!(cluster.processes(old), [GuestState::Paused]);
    // With one voter stopped, a slow renewal also pauses the new process for a moment.
    cluster.until("the new process runs", |cluster| {
        cluster.processes(new) == [GuestState::Running]
    });
    cluster.signal(old, Signal::CONT);
    cluster.until_no_guest_on(old);
    assert_eq!(cluster.until_running(ask, "ha"), new);
}

#[test]
fn a_guest_that_does_not_start_is_tried_on_every_node_and_runs_once_it_can() {
    let cluster = Cluster::of(3);
    let dir = tempfile::tempdir().unwrap();
    let kernel = dir.path().join("kernel");
    let create = format!("vm create web --memory 64M --kernel {}", kernel.display());
    let said = cluster.answered(0, &create);
    assert_eq!(said.code, Some(11), "{}", said.stderr);
    assert!(said.stderr.contains("web failed on "), "{}", said.stderr);
    cluster.until("every node tried it", |cluster| {
        let guest = cluster.try_vm(0, "web");
        (guest["failed_on"].as_array()?.len() == 3).then_some(())
    });

    let written = dir.path().join("written");
    std::fs::write(&written, godwit_vmm::payload::ELF).unwrap();
    std::fs::rename(&written, &kernel).unwrap();
    cluster.until_running(0, "web");
    let guest = cluster.vm(0, "web");
    assert_eq!(guest["failed_on"], serde_json::json!([]), "{guest:#}");
}

#[test]
fn without_a_majority_nothing_is_written_and_only_guests_that_could_be_started_elsewhere_stop() {
    let mut cluster = Cluster::with_short_leases(3);
    let (home, others) = (0, [1, 2]);
    cluster.create_with("stays", HEARTBEAT, "--failover never --node a");
    cluster.create_with("ha", HEARTBEAT, "--failover restart --node a");
    cluster.until("both run here", |cluster| {
        cluster.processes(home) == [GuestState::Running; 2]
    });
    for other in others {
        cluster.kill(other);
    }
    let refused = cluster.ask(home, &format!("node cordon {}", NAMES[home]));
    assert_eq!(refused.code, Some(71), "{}", refused.stderr);
    assert!(!refused.stderr.contains("--stale"), "{}", refused.stderr);
    let refused = cluster.ask(home, "vm list");
    assert_eq!(refused.code, Some(71), "{}", refused.stderr);
    let hints = refused.stderr.matches("--stale").count();
    assert_eq!(hints, 1, "{}", refused.stderr);
    cluster.until("the node says so, and that it is not ready", |cluster| {
        let status = cluster.status(home);
        let ready = cluster.api(home).readiness().wait().ok()?.ready;
        (status["quorum"] == false && !ready).then_some(())
    });
    let known = cluster.ask(home, "vm list --stale");
    assert_eq!(known.code, Some(0), "{}", known.stderr);
    let stopped = |cluster: &Cluster| {
        let mut states = cluster.processes(home);
        states.sort_by_key(|state| *state == GuestState::Paused);
        (states == [GuestState::Running, GuestState::Paused]).then_some(())
    };
    cluster.until(
        "the one that could be started elsewhere stands still",
        stopped,
    );
    stays_true(Duration::from_secs(2), "the other one runs", || {
        stopped(&cluster)
    });
    for other in others {
        cluster.start(other);
    }
    cluster.until("both run again", |cluster| {
        cluster.processes(home) == [GuestState::Running; 2]
    });
}

#[test]
fn writes_go_on_when_the_leader_is_killed() {
    let mut cluster = Cluster::of(3);
    // The second election needs the vote of the restarted node.
    for _ in 0..2 {
        let leader = cluster.leader(0);
        let ask = (leader + 1) % 3;
        cluster.kill(leader);
        // Sent before the election, which must not fail it.
        let said = cluster.ask(ask, &format!("node cordon {}", NAMES[ask]));
        assert_eq!(said.code, Some(0), "{}", said.stderr);
        cluster.start(leader);
        cluster.until("what was written is seen by who was away", |cluster| {
            cluster.node(leader, ask)["scheduling"] != "enabled"
        });
        cluster.run(leader, &format!("node uncordon {}", NAMES[ask]));
    }
}

#[test]
fn who_waits_for_a_move_is_told_its_end_although_the_daemon_that_was_asked_was_killed() {
    let mut cluster = Cluster::with_chaos(3);
    cluster.create_with("web", "heartbeat=500", "");
    let home = cluster.until_running(0, "web");
    let hold = Hold::before_handover(&cluster.sockets(home)[0]);
    let (target, ask) = ((home + 1) % 3, (home + 2) % 3);
    let command = cluster
        .command(ask, "vm migrate web")
        .args(["--target", NAMES[target]])
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    cluster.until("it moves", |cluster| {
        cluster.try_vm(home, "web")["moving"].is_object()
    });
    cluster.kill(ask);
    thread::sleep(Duration::from_millis(500));
    cluster.start(ask);
    drop(hold);
    let said = command.wait_with_output().unwrap();
    // Whether the daemon had answered that it is begun, or had not yet.
    assert!(said.status.success(), "{said:?}");
    assert_eq!(cluster.runs_on(ask, "web"), Some(target));
}

#[test]
fn a_cluster_of_one_keeps_its_lease_and_a_token_admits_once() {
    let cluster = Cluster::with_short_leases(1);
    let token = cluster.token();
    let join = |dir: &str| {
        let listen = free_address();
        let join = format!("cluster join {token} --listen {listen} --data-dir");
        let dir = cluster.nodes[0].dir.join(dir);
        ran(cli(&join).arg(dir))
    };
    join("one").assert_success();
    let again = join("two");
    assert_eq!(again.code, 72, "{again:?}");
    // Longer than a lease.
    stays_true(Duration::from_secs(5), "the node keeps its lease", || {
        let node = cluster.node(0, 0);
        observed(
            node["lease"]["incarnation"] == 1 && node["state"] == "ready",
            node,
        )
    });
}
