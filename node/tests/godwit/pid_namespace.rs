//! Godwit in a PID namespace, as in a container: its session, its process group and the processes outside have no id there.

use std::process::Command;

use crate::not_running::{NODE, make_node, until_it_answers};
use crate::support::{GODWIT, Running, say_skipped, temp_dir, words};

/// Starts `program` in a new PID namespace, which ends with the returned command's process.
pub fn inside(program: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(["--pid", "--mount-proc", "--kill-child", program]);
    command
}

pub fn is_possible() -> bool {
    let tried = inside("true").output();
    let works = tried.is_ok_and(|tried| tried.status.success());
    if !works {
        say_skipped("needs root and `unshare`");
    }
    works
}

#[test]
fn a_daemon_runs_in_a_session_that_was_started_outside() {
    if !is_possible() {
        return;
    }
    let dir = &*temp_dir();
    make_node(dir, "127.0.0.1:0");
    let daemon = Running::spawn(dir, inside(GODWIT).args(words(NODE)));
    until_it_answers(dir, &daemon);
}

#[test]
fn doctor_asks_a_daemon_that_runs_outside() {
    if !is_possible() {
        return;
    }
    let dir = &*temp_dir();
    make_node(dir, "127.0.0.1:0");
    let daemon = Running::start(dir, NODE);
    until_it_answers(dir, &daemon);
    let mut doctor = inside(GODWIT);
    doctor.args(["doctor", "--data-dir", "data", "--socket", "socket"]);
    let ran = doctor.current_dir(dir).output().unwrap();
    // The daemon's limits cannot be read from there.
    let said = String::from_utf8_lossy(&ran.stdout);
    assert!(said.contains("this shell is limited to"), "{ran:?}");
    assert!(!String::from_utf8_lossy(&ran.stderr).contains("panicked"));
}
