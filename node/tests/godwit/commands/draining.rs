//! `godwit node drain` for a node that is being drained already.

use godwit_proto::cluster::{ClusterCommand, Command, Scheduling};

use super::Daemon;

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
