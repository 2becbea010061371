//! Commands for several VMs.

use std::io::Write;

use super::Daemon;
use crate::support::{assert_contains, assert_contains_all, until_exit};
use crate::terminal::{read_until, terminal};

/// `web-1` runs on node a, and `web-2` and `db` are stopped.
fn daemon() -> Daemon {
    let daemon = Daemon::start();
    daemon.fake.raise_level();
    daemon.ok("vm create web-1 --label tier=web --node a");
    daemon.ok("vm create web-2 --label tier=web --no-start");
    daemon.ok("vm create db --label tier=db --no-start");
    daemon
}

#[test]
fn a_vm_that_is_already_as_requested_fails_only_if_it_is_named_alone() {
    let daemon = daemon();
    for (command, code, text) in [
        ("start", 24, "web-1 is already started"),
        ("migrate --to a", 63, "web-1 is already on node a"),
        ("eject", 24, "web-1 has no CD-ROM"),
        ("set --cancel-pending", 24, "web-1 has no pending change"),
    ] {
        daemon.fails(code, &format!("vm {command} web-1"));
        daemon.shows(&format!("vm {command} -l tier=web"), text);
    }
    assert_eq!(daemon.json("vm show web-2")["node"]["name"], "a");
    daemon.fails(24, "vm stop db");
    daemon.shows("vm stop -l tier=db", "db is already stopped");
    assert_eq!(daemon.json("vm stop -l tier=db")["state"], "stopped");
    daemon.shows("vm stop db web-2", "web-2 has stopped");

    // The VM runs, but not where it was requested.
    let ran = daemon.run("vm start --all --node b");
    assert_eq!(ran.code, 24);
    assert_contains(&ran.stderr, "failed for 1 of 3 VMs: web-1");
    assert_eq!(daemon.json("vm show db")["node"]["name"], "b");
}

#[test]
fn a_group_is_listed_changed_and_shown_only_in_the_current_project() {
    let daemon = daemon();
    daemon.ok("project create red");
    daemon.shows("vm stop --all --project red", "");
    daemon.ok("vm create red/web --label tier=web --no-start");
    let count = |options: &str| daemon.ok(&format!("vm list {options}")).lines().count() - 1;
    assert_eq!([count("-l tier=web"), count("--label tier=web")], [2, 3]);
    daemon.shows("vm set --all --label backup=daily", "updated VM web-2");
    assert_eq!(count("--label backup=daily"), 3);
    for command in ["show", "settings", "explain"] {
        assert_contains_all(
            &daemon.ok(&format!("vm {command} db web-2")),
            &["VM db:\n", "\n\nVM web-2:\n"],
        );
    }
    daemon.ok("vm delete --all --force");
    assert_eq!(daemon.json("vm list")["items"][0]["name"], "red/web");
    assert_eq!(count(""), 1);
}

#[test]
fn a_destructive_command_for_a_group_asks_once_at_a_terminal() {
    let daemon = daemon();
    let answer = |command: &str, answer: &str| {
        let (mut control, terminal) = terminal();
        let mut child = daemon.at_terminal(command, &terminal);
        let mut shown = String::new();
        read_until(&mut control, &mut shown, "[y/N]");
        assert_contains(&shown, "2 VMs (web-1, web-2)");
        writeln!(control, "{answer}").unwrap();
        until_exit(&mut child).success()
    };
    for command in ["stop", "reboot", "reset", "eject", "delete --force"] {
        assert!(!answer(&format!("vm {command} -l tier=web"), "n"));
    }
    assert_eq!(daemon.json("vm show web-1")["state"], "running");
    assert!(answer("vm delete --force -l tier=web", "y"));
    assert_eq!(daemon.ok("vm list").lines().count(), 2);
}
