//! Rolling maintenance of real nodes.
//!
//! The leader's decisions are tested in virtual time, in `control-plane/src/plan/roll/tests.rs`.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use godwit_proto::api::{ReplaceLabels, Roll};
use godwit_proto::cluster::RollStep;
use godwit_testkit::{observed, until};

use super::sites::Site;
use super::volume_safety::WRITES;
use super::{Cluster, NAMES, Node};
use crate::support::{
    KillOnDrop, PATIENCE, assert_contains, assert_contains_all, cli, items, succeed, until_exit,
};

const ROLL: &str = "cluster roll --settle 0";

impl Cluster {
    fn start_roll(&self, dir: &Path, options: &str) -> KillOnDrop {
        let mut command = self.command(0, &format!("{ROLL} {options}"));
        command.current_dir(dir).stdin(Stdio::piped());
        KillOnDrop(command.stdout(Stdio::null()).spawn().unwrap())
    }

    fn roll_label(&self, node: usize) -> Option<String> {
        let node = self.node(0, node);
        let label = node["labels"]["godwit.roll"].as_str()?;
        Some(label.split_once('.').unwrap().1.into())
    }

    #[track_caller]
    fn failed_roll(&self, options: &str, code: i32) -> String {
        self.refused(0, &format!("{ROLL} {options}"), code)
    }

    /// Waits until `node` is at `step` of a roll, according to node `via`.
    #[track_caller]
    fn until_roll_step(&self, via: usize, node: usize, step: RollStep) {
        let list = self.api(via).list::<Roll>();
        until(&format!("node {} is at {step:?}", NAMES[node]), || {
            let rolls = list.wait().map(|list| list.items);
            let mut nodes = rolls.iter().flatten().flat_map(|roll| &roll.nodes);
            let is_there = nodes.any(|one| one.node.name == NAMES[node] && one.step == step);
            observed(is_there, &rolls)
        });
    }

    /// Adds a node, and waits until all nodes know it as one of three voters.
    fn join_voter(&mut self, failure_domain: &str) {
        let index = self.add(Site::shared());
        let (token, Node { dir, site }) = (self.token(), &self.nodes[index]);
        let join = format!(
            "cluster join {token} --name {} --listen {} --failure-domain {failure_domain}",
            NAMES[index], site.address
        );
        succeed(cli(&join).arg("--data-dir").arg(dir));
        self.start(index);
        self.until_ready(index);
        // The second node gets its vote together with the third.
        for via in (0..=index).filter(|_| index >= 2) {
            self.until("the new node votes", |cluster| {
                let status = cluster.api(via).cluster_status().wait().ok()?;
                let votes = status.voters.iter().any(|one| one.name == NAMES[index]);
                (votes && status.voters.len() == 3 && !status.voters_changing).then_some(())
            });
        }
    }
}

#[test]
fn a_roll_reboots_nodes_in_turn_and_restarts_no_vm() {
    let mut cluster = Cluster::of(3);
    cluster.until_current_level();
    cluster.reached_by("default", 3);
    cluster.import_volume();
    cluster.run_with_volume(WRITES);
    cluster.run(0, "volume set v --replicas 2");
    // No VM writes to this one.
    cluster.run(0, "volume create w --size 4M --node b --replicas 2");
    cluster.await_in_sync(0, 2);
    cluster.until_in_sync("w");
    let dir = tempfile::tempdir().unwrap();
    let commands = "--run 'echo {node} >>patched' --run 'exit 255 # reboot'";
    let mut roll = cluster.start_roll(dir.path(), &format!("--node a --node b {commands}"));

    // The node that serves the command comes last.
    for node in [1, 0] {
        // A real host is still up when `reboot` returns.
        cluster.until_roll_step(2, node, RollStep::Rebooting);
        assert_eq!(cluster.node(2, node)["guests"], 0);
        for volume in ["v", "w"] {
            assert_eq!(cluster.volume(2, volume)["replication"]["state"], "in-sync");
        }
        cluster.lab.kill_node(node);
        cluster.until_roll_step(2, node, RollStep::Down);
        // One reboot outlasts the node's lease, and the other need not.
        if node == 1 {
            cluster.until_lost(2, node);
        }
        cluster.start(node);
    }
    assert!(until_exit(&mut roll.0).success());

    let patched = fs::read_to_string(dir.path().join("patched"));
    assert_eq!(patched.unwrap(), "b\na\n");
    assert_eq!(cluster.runs_on(0, "g"), Some(0));
    let events = cluster.guest_events("g").wait().unwrap();
    let starts = items(&events)
        .iter()
        .filter(|one| one["event"] == "started");
    assert_eq!(starts.count(), 1, "{events:#}");
    assert_eq!([0, 1].map(|node| cluster.roll_label(node)), [None, None]);
    cluster.await_flush(0);
}

#[test]
fn a_roll_stops_at_a_failure_and_resumes_there() {
    let cluster = Cluster::of(2);
    cluster.until_current_level();
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let first = format!("echo {{node}} >>{}", log.display());
    let failed =
        |options: &str, code| cluster.failed_roll(&format!("--run '{first}' {options}"), code);

    let error = failed("--run 'exit 3' --node b", 1);
    assert_contains_all(&error, &["node b stays drained", "--resume"]);
    assert_contains(&failed("", 66), "another roll");

    // The output is read to its end, so this also waits for the descendants of the command.
    let began = Instant::now();
    let error = failed("--run 'sleep 600 | cat' --resume --timeout 6", 44);
    assert!(
        error.contains("was killed") && began.elapsed() < PATIENCE,
        "{error}"
    );
    // The leader finds this failure.
    let error = failed("--run 'true reboot' --resume --timeout 6", 44);
    assert_contains(&error, "node b did not reboot");

    cluster.run(1, &format!("{ROLL} --run '{first}' --run true --resume"));
    assert_eq!(fs::read_to_string(&log).unwrap(), "b\n");
    assert_contains(&failed("--resume", 24), "no roll");
}

#[test]
fn a_roll_waits_for_its_operator_until_another_resumes_or_aborts_it() {
    let cluster = Cluster::of(2);
    cluster.until_current_level();
    let dir = tempfile::tempdir().unwrap();
    let mut first = cluster.start_roll(dir.path(), "--node b");
    cluster.until_roll_step(0, 1, RollStep::CommandGranted);

    // A second operator takes over, and the first can no longer proceed.
    let error = cluster.failed_roll("--resume", 43);
    assert_contains(&error, "waiting for the operator");
    let _ = first.0.stdin.as_mut().unwrap().write_all(b"\ndone\n");
    assert_eq!(until_exit(&mut first.0).code(), Some(62));

    cluster.run(0, "cluster roll --abort");
    assert_eq!(cluster.roll_label(1), None);
    assert_ne!(cluster.node(0, 1)["scheduling"], "enabled");
}

#[test]
fn a_failure_domain_is_maintained_together_unless_the_quorum_needs_it() {
    let mut cluster = Cluster::of(1);
    cluster.join_voter("rack");
    cluster.join_voter("rack");
    cluster.until_current_level();
    // Succeeds only if both commands run concurrently.
    let meet = "touch {node}; until test -e b -a -e c; do sleep 0.1; done";
    let nodes = "--by failure-domain --node b --node c";
    let error = cluster.failed_roll(nodes, 24);
    assert_contains(&error, "1 of 3 voters would remain");
    assert_eq!(cluster.node(0, 1)["scheduling"], "enabled");

    // A node in another domain takes over one of the rack's votes.
    cluster.join_voter("other");
    let dir = tempfile::tempdir().unwrap();
    let mut roll = cluster.start_roll(dir.path(), &format!("{nodes} --run '{meet}'"));
    assert!(until_exit(&mut roll.0).success());
}

#[test]
fn a_roll_that_began_below_level_4_excludes_a_new_one_and_is_resumed_or_aborted() {
    let cluster = Cluster::of(2);
    cluster.until_current_level();
    let request = ReplaceLabels {
        labels: [("godwit.roll".into(), "0badcafe.draining".into())].into(),
        revision: None,
    };
    for end in ["--abort", "--resume"] {
        let labeled = cluster.api(0).replace_node_labels("b", &request);
        labeled.wait().unwrap();
        assert!(cluster.failed_roll("", 66).contains("another roll"));
        cluster.run(0, &format!("{ROLL} --run true {end}"));
        assert_eq!(cluster.roll_label(1), None);
    }
    assert_eq!(cluster.node(0, 1)["scheduling"], "enabled");
}
