//! `godwit doctor --self-test`.

use std::path::Path;
use std::process::{Child, Stdio};

use godwit_proto::api::{Guest, Migration};
use godwit_proto::codes::ErrorCode;
use godwit_testkit::{Load, claim};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::Cluster;
use crate::support::{cli, names};

fn start(dir: &Path, socket: &Path) -> Child {
    let mut command = cli("doctor --self-test --json --data-dir");
    command.arg(dir).env("GODWIT_SOCKET", socket);
    command
        .env("TMPDIR", dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command.spawn().unwrap()
}

/// The findings about the test VM. The others depend on this host.
fn steps(doctor: Child) -> Vec<Value> {
    let output = doctor.wait_with_output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let mut findings = report["findings"].as_array().unwrap().clone();
    let has_problem = findings.iter().any(|one| one["state"] == "problem");
    assert_eq!(output.status.success(), !has_problem);
    let subjects = ["self-test", "boot", "migration", "cleanup"];
    findings.retain(|one| subjects.contains(&one["subject"].as_str().unwrap()));
    findings
}

fn assert_steps(doctor: Child, expected: &[(&str, &str)]) {
    let steps = steps(doctor);
    assert_eq!(steps.len(), expected.len(), "{steps:#?}");
    for (step, (state, text)) in steps.iter().zip(expected) {
        assert!(
            step["state"] == *state && step["text"].as_str().unwrap().contains(text),
            "{text}: {steps:#?}"
        );
    }
}

#[test]
fn the_self_test_visits_each_node_and_deletes_its_vm_also_when_interrupted() {
    let cluster = Cluster::of(3);
    let doctor = || start(&cluster.nodes[1].dir, &cluster.socket(1));
    let api = cluster.lab.api(1).with_retries(crate::support::PATIENCE);
    let vms = || api.list::<Guest>().wait().unwrap().items.len();

    let interrupted = doctor();
    cluster.until("the first migration starts", |_| {
        api.list::<Migration>().wait().ok()?.items.pop()
    });
    kill_process(Pid::from_child(&interrupted), Signal::INT).unwrap();
    let last = steps(interrupted).pop().unwrap();
    assert_eq!(last["code"], ErrorCode::Cancelled.exit_code(), "{last}");
    assert_eq!(vms(), 0);

    let texts = [
        "on b",
        "b to a",
        "a to b",
        "b to c",
        "c to b",
        "no longer exists",
    ];
    assert_steps(doctor(), &texts.map(|text| ("ok", text)));

    for node in ["a", "c"] {
        cluster.run(1, &format!("node cordon {node}"));
    }
    let skipped = ("note", "which is cordoned");
    assert_steps(
        doctor(),
        &[("ok", "on b"), skipped, skipped, ("ok", "no longer exists")],
    );
    assert_eq!(vms(), 0);
    cluster.run(1, "node cordon b");
    assert_steps(
        doctor(),
        &[("ok", "no longer exists"), ("problem", "cordoned")],
    );
    assert_eq!(vms(), 0);
}

#[test]
fn without_a_daemon_the_self_test_uses_a_temporary_cluster_and_removes_it() {
    claim(Load::cluster(2));
    let dir = tempfile::tempdir().unwrap();
    assert_steps(
        start(dir.path(), &dir.path().join("absent.sock")),
        &[
            ("note", "temporary two-node cluster"),
            ("ok", "on local-1"),
            ("ok", "local-1 to local-2"),
            ("ok", "local-2 to local-1"),
            ("ok", "no longer exists"),
        ],
    );
    assert_eq!(names(dir.path()), [""; 0]);
}

#[test]
fn a_mistyped_socket_fails_the_self_test() {
    let dir = tempfile::tempdir().unwrap();
    let mut doctor = cli("doctor --self-test --json --socket");
    doctor.arg(dir.path().join("typo"));
    doctor
        .arg("--data-dir")
        .arg(dir.path())
        .stdout(Stdio::piped());
    assert_steps(doctor.spawn().unwrap(), &[("problem", "typo")]);
}
