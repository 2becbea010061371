//! Rolling maintenance of real nodes. The commands leave requests in a directory, on which the test acts.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, thread};

use godwit_proto::api::ReplaceLabels;

use super::volume_safety::WRITES;
use super::{Cluster, HEARTBEAT, NAMES};
use crate::support::{
    KillOnDrop, PATIENCE, assert_contains, assert_contains_all, items, until_exit,
};

const ROLL: &str = "cluster roll --settle 0";

impl Cluster {
    fn start_roll(&self, dir: &Path, options: &str) -> KillOnDrop {
        let mut command = self.command(0, &format!("{ROLL} {options}"));
        command.current_dir(dir).stdin(Stdio::piped());
        KillOnDrop(command.stdout(Stdio::null()).spawn().unwrap())
    }

    fn roll_label(&self, node: &str) -> Option<String> {
        let node = self.run(0, &format!("node show {node}"));
        let label = node["labels"]["godwit.roll"].as_str()?;
        Some(label.split_once('.').unwrap().1.into())
    }

    fn failed_roll(&self, options: &str, code: i32) -> String {
        self.refused(0, &format!("{ROLL} {options}"), code)
    }
}

#[test]
fn a_roll_reboots_every_node_and_restarts_no_vm() {
    let mut cluster = Cluster::with_short_leases(3);
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    cluster.run(0, "volume set v --replicas 2");
    cluster.await_in_sync(0, 2);
    // No VM writes to this one.
    cluster.run(0, "volume create w --size 4M --node b --replicas 2");
    cluster.until_in_sync("w");
    for name in ["b", "c"] {
        let there = format!("--node {name}");
        cluster.create_with(&format!("on-{name}"), HEARTBEAT, &there);
    }
    let dir = tempfile::tempdir().unwrap();
    let commands = "--run 'echo {node} >>patched' --run 'touch {node} && exit 255 # reboot'";
    let mut roll = cluster.start_roll(dir.path(), commands);

    let mut rebooted = String::new();
    for _ in 0..3 {
        let requested = |_: &Cluster| {
            (0..3).find(|&node| fs::remove_file(dir.path().join(NAMES[node])).is_ok())
        };
        let node = cluster.until("a reboot is requested", requested);
        let other = (node + 1) % 3;
        // A real host is still up when `reboot` returns.
        thread::sleep(Duration::from_secs(1));
        assert_eq!(cluster.node(other, node)["guests"], 0);
        assert_eq!(
            cluster.volume(other, "v")["replication"]["state"],
            "in-sync"
        );
        cluster.lab.kill_node(node);
        cluster.until_lost(other, node);
        cluster.start(node);
        rebooted += &format!("{}\n", NAMES[node]);
    }
    assert!(until_exit(&mut roll.0).success());

    assert_eq!(
        fs::read_to_string(dir.path().join("patched")).unwrap(),
        rebooted
    );
    assert!(rebooted.ends_with("a\n"), "{rebooted}");
    for (node, vm) in ["g", "on-b", "on-c"].into_iter().enumerate() {
        assert_eq!(cluster.runs_on(0, vm), Some(node));
        let events = cluster.guest_events(vm).wait().unwrap();
        let starts = items(&events)
            .iter()
            .filter(|one| one["event"] == "started");
        assert_eq!(starts.count(), 1, "{events:#}");
        assert_eq!(cluster.roll_label(NAMES[node]), None);
    }
    cluster.await_flush(0);
}

#[test]
fn a_roll_stops_at_a_failure_and_resumes_there() {
    let cluster = Cluster::of(3);
    cluster.create_with("g", HEARTBEAT, "--node b");
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let first = format!("echo {{node}} >>{}", log.display());
    let failed =
        |options: &str, code| cluster.failed_roll(&format!("--run '{first}' {options}"), code);

    let error = failed("--run 'exit 3' --node a --node b", 1);
    assert_contains_all(&error, &["node b stays drained", "--resume"]);
    assert_ne!(cluster.runs_on(0, "g").unwrap(), 1);
    assert_eq!(cluster.roll_label("a").unwrap(), "pending");
    assert!(failed("", 66).contains("another roll"));

    // The output is read to its end, so this also waits for the descendants of the command.
    let began = Instant::now();
    let error = failed("--run 'sleep 600 | cat' --resume --timeout 6", 44);
    assert!(
        error.contains("was killed") && began.elapsed() < PATIENCE,
        "{error}"
    );
    let error = failed("--run 'true reboot' --resume --timeout 6", 44);
    assert!(error.contains("node b did not reboot"), "{error}");

    cluster.run(1, &format!("{ROLL} --run '{first}' --run true --resume"));
    assert_eq!(fs::read_to_string(&log).unwrap(), "b\na\n");
    assert_eq!(cluster.runs_on(0, "g"), Some(1));
    assert!(failed("--resume", 24).contains("no roll"));
}

#[test]
fn a_roll_waits_for_the_operator_and_for_a_node_that_is_down() {
    let mut cluster = Cluster::of(3);
    let dir = tempfile::tempdir().unwrap();
    let mut first = cluster.start_roll(dir.path(), "--node b");
    cluster.until("b is drained", |cluster| {
        let node = cluster.node(0, 1);
        let reason = node["scheduling"]["cordoned"]["reason"].as_str();
        reason.is_some_and(|reason| !reason.contains("rolling"))
    });

    // A second operator takes over, and the first can no longer proceed.
    let error = cluster.failed_roll("--resume", 43);
    assert_contains(&error, "waiting for the operator");
    let _ = std::io::Write::write_all(first.0.stdin.as_mut().unwrap(), b"\ndone\n");
    assert_eq!(until_exit(&mut first.0).code(), Some(62));

    cluster.lab.kill_node(1);
    cluster.until_lost(0, 1);
    let error = cluster.failed_roll("--resume --run true --timeout 6", 44);
    assert!(error.contains("node b is not back"), "{error}");

    cluster.run(0, "cluster roll --abort");
    let error = cluster.failed_roll("--node c --run true", 24);
    assert!(error.contains("would lose its quorum"), "{error}");
    assert_eq!(cluster.run(0, "node show c")["scheduling"], "enabled");
    assert_eq!(
        ["b", "c"].map(|node| cluster.roll_label(node)),
        [None, None]
    );
}

#[test]
fn a_failure_domain_is_maintained_together_unless_the_quorum_needs_it() {
    let mut cluster = Cluster::of(5);
    let set_domain = |cluster: &mut Cluster, node: usize| {
        cluster.kill(node);
        cluster.configure(node, "failure_domain", "rack");
        cluster.start(node);
        cluster.until("the node reports its domain", |cluster| {
            cluster.node(0, node)["failure_domain"] == "rack"
        });
    };
    set_domain(&mut cluster, 3);
    set_domain(&mut cluster, 4);
    cluster.create_with("g", HEARTBEAT, "--node d");
    let dir = tempfile::tempdir().unwrap();
    // Succeeds only if both commands run concurrently.
    let meet = "touch {node}; until test -e d -a -e e; do sleep 0.1; done";
    let by = "--by failure-domain";
    let options = format!("{by} --node d --node e --run '{meet}'");
    assert!(until_exit(&mut cluster.start_roll(dir.path(), &options).0).success());
    assert_eq!(cluster.runs_on(0, "g"), Some(3));

    set_domain(&mut cluster, 2);
    cluster.until("five nodes vote", |cluster| cluster.voters(0).len() == 5);
    let error = cluster.failed_roll(by, 24);
    assert!(error.contains("2 of 5 voters would remain"), "{error}");
}

#[test]
fn a_roll_that_began_below_level_4_excludes_a_new_one_and_is_resumed_or_aborted() {
    let cluster = Cluster::of(3);
    let request = ReplaceLabels {
        labels: [("godwit.roll".into(), "0badcafe.draining".into())].into(),
        revision: None,
    };
    for end in ["--abort", "--resume"] {
        let labeled = cluster.api(0).replace_node_labels("b", &request);
        labeled.wait().unwrap();
        assert!(cluster.failed_roll("", 66).contains("another roll"));
        cluster.run(0, &format!("{ROLL} --run true {end}"));
        assert_eq!(cluster.roll_label("b"), None);
    }
    assert_eq!(cluster.run(0, "node show b")["scheduling"], "enabled");
}
