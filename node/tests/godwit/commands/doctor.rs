//! `godwit doctor` on this machine, whatever it has.

use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, thread};

use godwit_testkit::until;
use serde_json::Value;

use super::{Daemon, Ran};
use crate::private::mode;
use crate::reach::{in_own_namespaces, shell};
use crate::support::{assert_contains, names, string};

/// Runs the command, and checks that its exit code is that of the first problem. The findings by subject.
fn examine(daemon: &Daemon, args: &str) -> Vec<Value> {
    let args = format!("doctor --data-dir node -o json {args}");
    let ran = daemon.run(&args);
    let found: Value = serde_json::from_str(&ran.stdout).unwrap();
    let findings = found["findings"].as_array().unwrap().clone();
    let problem = findings.iter().find(|one| one["state"] == "problem");
    let code = problem.map_or(0, |problem| problem["code"].as_i64().unwrap());
    assert_eq!(i64::from(ran.code), code, "{findings:#?} {}", ran.stderr);
    findings
}

fn about<'a>(findings: &'a [Value], subject: &str) -> &'a Value {
    let found = findings.iter().find(|one| one["subject"] == subject);
    found.unwrap_or_else(|| panic!("nothing about {subject}: {findings:#?}"))
}

#[test]
fn a_node_and_the_other_members_are_looked_at_through_its_daemon() {
    let daemon = Daemon::start();
    let findings = examine(&daemon, "");
    for subject in [
        "kvm",
        "processors",
        "memory",
        "firmware",
        "tpm",
        "writes",
        "clock",
        "network",
        "open files",
        "priority",
    ] {
        about(&findings, subject);
    }
    for subject in ["node", "members", "versions", "mtu", "jail"] {
        assert_eq!(about(&findings, subject)["state"], "ok", "{findings:#?}");
    }
    daemon.fake.lose(1);
    // For a while, the daemon repeats the nodes' last responses.
    let findings = until("the daemon has asked the nodes again", || {
        Some(examine(&daemon, "")).filter(|findings| about(findings, "members")["state"] != "ok")
    });
    let silent = about(&findings, "members");
    assert_eq!(silent["state"], "problem");
    assert_eq!(silent["code"], 69);
    assert_contains(&string(&silent["text"]), "from b");
    assert_contains(&string(&silent["fix"]), "127.0.0.2:7400");
}

#[test]
fn missing_firmware_is_reported_with_its_package() {
    if !in_own_namespaces() {
        return;
    }
    shell("mount -t tmpfs none /usr/share");
    let daemon = Daemon::start();
    let suggested = || {
        let findings = examine(&daemon, "");
        let notes = findings.iter().filter(|one| one["state"] == "note");
        let fixes = String::from_iter(notes.filter_map(|one| one["fix"].as_str()));
        ["ovmf", "seabios"].map(|package| fixes.contains(package))
    };
    assert_eq!(suggested(), [true, true]);
    shell("mkdir /usr/share/seabios && touch /usr/share/seabios/bios-256k.bin");
    assert_eq!(suggested(), [true, false]);
}

#[test]
fn a_missing_quorum_is_a_problem_only_if_it_outlasts_an_election() {
    let daemon = Daemon::start();
    let lacks_quorum = || examine(&daemon, "").iter().any(|one| one["code"] == 71);
    let quorum = &daemon.fake.quorum;
    quorum.store(false, Ordering::SeqCst);
    assert!(lacks_quorum());
    thread::scope(|scope| {
        scope.spawn(|| {
            thread::sleep(Duration::from_secs(1));
            quorum.store(true, Ordering::SeqCst);
        });
        assert!(!lacks_quorum());
    });
}

#[test]
fn a_machine_whose_daemon_is_dead_is_examined_without_a_change() {
    let daemon = Daemon::start();
    let node = daemon.dir.path().join("node");
    fs::create_dir(&node).unwrap();
    fs::set_permissions(&node, fs::Permissions::from_mode(0o755)).unwrap();
    let config = r#"{"name": "a", "listen": "127.0.0.1:0"}"#;
    let elsewhere = r#"{"name": "a", "listen": "127.0.0.1:1", "advertise": "127.0.0.1:1"}"#;
    let silent = "--socket no.sock";
    assert_eq!(about(&examine(&daemon, silent), "node")["state"], "note");
    for (config, code) in [(config, 10), (elsewhere, 74)] {
        fs::write(node.join("config.json"), config).unwrap();
        let findings = examine(&daemon, silent);
        assert_eq!(about(&findings, "node")["code"], code, "{findings:#?}");
    }
    assert_eq!(names(&node), ["config.json"]);
    assert_eq!(mode(&node), 0o755);
}

#[test]
fn people_get_a_line_for_each_finding_and_programs_yaml_too() {
    let daemon = Daemon::start();
    let Ran { stdout, .. } = daemon.run("doctor --data-dir node");
    for line in stdout.lines() {
        let starts = ["ok ", "note ", "problem ", "     "];
        assert!(
            starts.iter().any(|start| line.starts_with(start)),
            "{stdout}"
        );
    }
    let Ran { stdout, .. } = daemon.run("doctor --data-dir node -o yaml");
    assert!(
        stdout.starts_with("findings:\n- state: ") || stdout.contains("\n  state: "),
        "{stdout}"
    );
}
