//! The share of the processors that a daemon takes.

use std::fs;
use std::process::Command;

use crate::not_running::{NODE, make_node, until_it_answers};
use crate::support::{GODWIT, Running, say_skipped};

/// The priority of a process's session, on a kernel that shares the processors by session.
fn nice_of_session(process: &str) -> Option<i32> {
    let text = fs::read_to_string(format!("/proc/{process}/autogroup")).ok()?;
    text.split_whitespace().last()?.parse().ok()
}

/// The priority of the session of a daemon that `starter` has started.
fn started_by(starter: &[&str]) -> Option<i32> {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    make_node(dir, "127.0.0.1:0");
    let mut command = Command::new(starter[0]);
    let daemon = Running::spawn(dir, command.args(&starter[1..]).arg(GODWIT).args(NODE));
    until_it_answers(dir, &daemon);
    nice_of_session(&daemon.pid().to_string())
}

#[test]
fn a_daemon_puts_its_own_session_before_guests_and_leaves_that_of_a_shell_alone() {
    let raised = Command::new("nice").args(["-n", "-10", "nice"]).output();
    let may_raise = raised.is_ok_and(|raised| raised.stdout == b"-10\n");
    if !may_raise || !rustix::process::geteuid().is_root() || nice_of_session("self") != Some(0) {
        return say_skipped("needs root, the usual priority, and a kernel with autogroups");
    }
    assert_eq!(started_by(&["setsid"]), Some(-10));
    assert_eq!(started_by(&["setsid", "nice", "-n", "-3"]), Some(-3));
    assert_eq!(started_by(&["setsid", "nice", "-n", "3"]), Some(0));
    assert_eq!(started_by(&["env"]), Some(0));
}
