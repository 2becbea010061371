//! The share of the processors that a daemon takes.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::not_running::{NODE, make_node, until_it_answers};
use crate::support::{GODWIT, Running, say_skipped, temp_dir, words};

/// The priority of a process's session, on a kernel that shares the processors by session.
fn nice_of_session(process: &str) -> Option<i32> {
    let text = fs::read_to_string(format!("/proc/{process}/autogroup")).ok()?;
    text.split_whitespace().last()?.parse().ok()
}

/// A command that starts at the usual priority, whichever the tests have.
fn at_usual_priority() -> Command {
    let nice = rustix::process::getpriority_process(None).unwrap();
    let mut command = Command::new("nice");
    command.args(["-n", &(-nice).to_string()]);
    command
}

/// The priority of the session of a daemon that `starter` has started.
fn started_by(starter: &[&str]) -> Option<i32> {
    let dir = &*temp_dir();
    make_node(dir, "127.0.0.1:0");
    let mut command = at_usual_priority();
    let daemon = Running::spawn(dir, command.args(starter).arg(GODWIT).args(words(NODE)));
    until_it_answers(dir, &daemon);
    nice_of_session(&daemon.pid().to_string())
}

#[test]
fn a_daemon_puts_its_own_session_before_guests_and_leaves_that_of_a_shell_alone() {
    if !Path::new("/proc/self/autogroup").exists() {
        return say_skipped("the kernel has no autogroups");
    }
    let raised = at_usual_priority()
        .args(["nice", "-n", "-10", "nice"])
        .output();
    if raised.unwrap().stdout != b"-10\n" || !rustix::process::geteuid().is_root() {
        return say_skipped("needs CAP_SYS_NICE");
    }
    // It has none if this process is in the session of init.
    let own = nice_of_session("self");
    assert_eq!(started_by(&["setsid"]), Some(-10));
    assert_eq!(started_by(&["setsid", "nice", "-n", "-3"]), Some(-3));
    assert_eq!(started_by(&["setsid", "nice", "-n", "3"]), Some(0));
    assert_eq!(started_by(&["env"]), own);
}
