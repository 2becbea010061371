//! Objects by the beginning of their ids and names, and questions before something is deleted.

use std::io::{Read, Write};

use super::{Daemon, terminal};
use crate::support::{assert_contains_all, items, string};

/// Runs a command at a terminal at which `keys` are typed. Its exit code, and what was shown.
fn typed(daemon: &Daemon, args: &str, keys: &str) -> (i32, String) {
    let (mut control, terminal) = terminal();
    let mut child = daemon.at_terminal(args, &terminal);
    drop(terminal);
    control.write_all(keys.as_bytes()).unwrap();
    let mut shown = Vec::new();
    // The other end is closed: an error, after all that was written.
    let _ = control.read_to_end(&mut shown);
    let status = child.wait().unwrap();
    (
        status.code().unwrap(),
        String::from_utf8_lossy(&shown).into(),
    )
}

#[test]
fn scripts_get_an_object_by_its_whole_name_or_by_six_digits_of_its_id() {
    let daemon = Daemon::start();
    daemon.ok("vm create web-2");
    let id = string(&daemon.json("vm show web-2")["id"]);
    for start in [6, 8, 9, 20, 36] {
        let found = daemon.json(&format!("vm show {}", &id[..start]));
        assert_eq!(found["name"], "web-2", "{start}");
    }
    for none in ["web", "web-", &id[..5]] {
        daemon.fails(60, &format!("vm show {none}"));
        daemon.fails(60, &format!("vm stop {none}"));
    }
    // The ids of the made-up nodes differ in their last digits.
    let node = string(&daemon.json("node show a")["id"]);
    let several = items(&daemon.json("node list")).len();
    if several > 1 && daemon.json("node show b")["id"].as_str().unwrap()[..6] == node[..6] {
        let refused = daemon.fails(2, &format!("node show {}", &node[..6]));
        assert_contains_all(&refused, &["a (", "b ("]);
    }
    let stopped = daemon.ok(&format!("vm stop {}", &id[..8]));
    assert_eq!(stopped.trim(), "VM web-2 has stopped");
    daemon.ok(&format!("vm delete {}", &id[..8]));
}

#[test]
fn a_person_gets_it_by_the_beginning_of_its_name_except_to_end_it() {
    let daemon = Daemon::start();
    daemon.ok("vm create web-1");
    let (code, shown) = typed(&daemon, "vm show we", "");
    assert!(code == 0 && shown.contains("web-1"), "{shown}");
    assert_eq!(typed(&daemon, "vm stop we", "").0, 60);
    daemon.ok("vm create web-2");
    let (code, shown) = typed(&daemon, "vm show we", "");
    assert!(
        code == 2 && shown.contains("web-1 (") && shown.contains("web-2 ("),
        "{shown}"
    );
}

#[test]
fn a_person_is_asked_before_something_is_deleted_and_a_script_is_not() {
    let daemon = Daemon::start();
    for name in ["one", "two", "three"] {
        daemon.ok(&format!("vm create {name} --no-start"));
    }
    let delete = "vm delete one";
    let (code, shown) = typed(&daemon, delete, "n\n");
    assert!(
        code == 43 && shown.contains("Delete VM one? [y/N]"),
        "{shown}"
    );
    daemon.ok("vm show one");
    assert_eq!(typed(&daemon, delete, "y\n").0, 0);
    assert_eq!(typed(&daemon, "vm delete two --yes", "").0, 0);
    daemon.ok("vm delete three");
    assert!(items(&daemon.json("vm list")).is_empty());
}
