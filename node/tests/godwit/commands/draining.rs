//! `godwit node drain` for a node that is being drained already, and `node restore` after other changes.

use godwit_proto::cluster::{ClusterCommand, Command, Scheduling};

use super::Daemon;
use crate::support::assert_contains;

#[test]
fn a_second_command_joins_the_drain_or_begins_its_own_if_that_has_just_ended() {
    let daemon = Daemon::start();
    let drain = "node drain a --detach";
    let operation = || match &daemon.fake.state().node_named("a").unwrap().scheduling {
        Scheduling::Draining { operation } => *operation,
        other => panic!("{other:?}"),
    };
    daemon.ok("vm create web --node a");
    daemon.ok(drain);
    let first = operation();
    daemon.ok(drain);
    assert_eq!(operation(), first);

    let end = Command::Cluster(ClusterCommand::AbortOperation {
        operation: first,
        reason: "on request".into(),
    });
    *daemon.fake.after_refusal.lock().unwrap() = Some(end);
    daemon.ok(drain);
    assert_ne!(operation(), first);
}

#[test]
fn a_restore_names_the_vms_that_it_does_not_bring_back() {
    let daemon = Daemon::start();
    for name in ["web", "db"] {
        daemon.ok(&format!("vm create {name} --node a"));
    }
    daemon.ok("node drain a --detach");
    for name in ["web", "db"] {
        daemon.ok(&format!("vm migrate {name} --to b"));
    }
    daemon.ok("vm stop db");
    let restore = daemon.run("node restore a --detach");
    assert_eq!(restore.code, 0, "{restore:?}");
    assert_contains(&restore.stderr, "VM db does not migrate back");
    assert!(!restore.stderr.contains("VM web"), "{restore:?}");
}

#[test]
fn below_level_5_a_second_drain_names_the_vms_that_a_restore_forgets() {
    let daemon = Daemon::start();
    daemon.ok("vm create web --node a");
    daemon.ok("node drain a --detach");
    daemon.ok("vm migrate web --to b");
    let second = daemon.run("node drain a --detach");
    assert_eq!(second.code, 0, "{second:?}");
    assert_contains(&second.stderr, "the VMs of the previous one: web");
}
