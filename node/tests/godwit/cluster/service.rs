//! A daemon as whoever supervises it sees it: it says when it is ready, ends when it is asked to, and what it left
//! running is found again.

use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use godwit_proto::process::GuestState;
use godwit_testkit::stays_true;
use rustix::process::{Signal, kill_process};

use super::sites::Site;
use super::{Cluster, Leases, NAMES};
use crate::support::{PATIENCE, field};

#[test]
fn a_daemon_tells_its_supervisor_when_it_is_ready_and_ends_in_an_orderly_way() {
    let mut cluster = Cluster::of(3);
    let path = cluster.lab.dir().join("notify");
    let supervisor = UnixDatagram::bind(&path).unwrap();
    supervisor.set_read_timeout(Some(PATIENCE)).unwrap();
    let told = |what: &str| {
        let mut message = [0; 256];
        let length = loop {
            match supervisor.recv(&mut message) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                received => break received.unwrap(),
            }
        };
        let message = String::from_utf8_lossy(&message[..length]).into_owned();
        assert!(message.lines().any(|line| line == what), "{message}");
    };
    cluster.kill(0);
    cluster.start_with(0, |daemon| {
        daemon.env("NOTIFY_SOCKET", &path);
    });
    told("READY=1");
    cluster.until_ready(0);
    cluster.run(1, "vm create stays --memory 64M --node a");
    cluster.until_running(1, "stays");

    cluster.signal(0, Signal::TERM);
    told("STOPPING=1");
    assert_eq!(cluster.ended(0), Some(0));
    assert!(!cluster.socket(0).exists(), "nobody listens there");
    assert_eq!(cluster.processes(0), [GuestState::Running]);
    // Whoever led, somebody does.
    cluster.run(1, &format!("node cordon {}", NAMES[2]));
}

#[test]
fn a_guest_does_not_notice_that_its_daemon_is_away() {
    const AWAY: Duration = Duration::from_secs(6);
    let mut cluster = Cluster::with_short_leases(1);
    cluster.create(0, "steady", "never");
    cluster.until_running(0, "steady");
    let process = cluster.process_ids(0);
    cluster.kill(0);
    let count = |cluster: &Cluster| {
        let line = cluster.last_line(0, "heartbeat ");
        line.map(|line| field(&line, "seq"))
    };
    let beats_on = |cluster: &Cluster| {
        let before = count(cluster);
        cluster.until("its heart beats on", |cluster| count(cluster) > before);
    };
    stays_true(AWAY, "the VM runs", || {
        cluster.processes(0) == [GuestState::Running]
    });
    beats_on(&cluster);
    cluster.start(0);
    cluster.until_ready(0);
    beats_on(&cluster);
    assert_eq!(cluster.process_ids(0), process);
}

#[test]
fn a_guest_whose_process_is_killed_runs_again_under_a_later_epoch() {
    let cluster = Cluster::of(2);
    cluster.create(0, "ha", "restart");
    let home = cluster.until_running(0, "ha");
    let epoch = cluster.epoch("ha");
    let [process] = cluster.process_ids(home)[..] else {
        panic!("one guest has one process");
    };
    kill_process(process, Signal::KILL).unwrap();
    cluster.await_restart("ha", epoch);
    let running = (0..2).flat_map(|node| cluster.processes(node));
    assert_eq!(running.collect::<Vec<_>>(), [GuestState::Running]);
}

#[test]
fn leases_are_as_long_as_the_cluster_was_made_with() {
    for (leases, duration, renewal) in [
        (Leases::Short, 3_000, 1_000),
        (Leases::Default, 10_000, 2_000),
    ] {
        let cluster = Cluster::formed(leases, vec![Site::shared()]);
        let lease = &cluster.run(0, "node show a")["lease"];
        assert_eq!(lease["duration_ms"], duration, "{lease}");
        assert_eq!(lease["renew_ms"], renewal, "{lease}");
    }
}
