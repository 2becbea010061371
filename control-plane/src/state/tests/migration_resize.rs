//! A resize that follows a migration.

use godwit_proto::cluster::{
    AbortCause, Command, EventKind, GuestControl, MigrationCommand, NewSize, ObjectRef,
    OperationRecord, OperationType,
};
use godwit_proto::id::{MigrationId, OperationId};

use super::changing::GIB;
use super::replicated::{Cluster, VM, node};
use super::{commands, tasks};
use crate::state::JobPlace;

const MIGRATION: MigrationId = MigrationId::from_bytes([9; 16]);
const OPERATION: OperationId = OperationId::from_bytes([9; 16]);
const ARRIVED: Command = Command::Migration(MigrationCommand::MemoryArrived {
    migration: MIGRATION,
});

fn migrating() -> Cluster {
    let mut cluster = Cluster::with_shared_disks();
    let prepare = MigrationCommand::PrepareWithSize {
        migration: MIGRATION,
        guest: VM,
        target: node(2),
        terms: Box::default(),
        size: NewSize {
            memory_bytes: Some(2 * GIB),
            ..NewSize::default()
        },
        use_reserve: false,
        expected: None,
    };
    cluster.apply(Command::Migration(prepare)).unwrap();
    cluster
}

fn in_post_copy() -> Cluster {
    let mut cluster = migrating();
    cluster.open_window().unwrap();
    let complete = commands::complete(MIGRATION, cluster.vm().ownership.highest);
    cluster.apply(complete).unwrap();
    cluster
}

fn record(cluster: &Cluster) -> &OperationRecord {
    cluster.state().object(OPERATION).unwrap()
}

#[test]
fn a_migrated_vm_is_resized_when_its_memory_has_arrived() {
    let mut cluster = in_post_copy();
    assert_eq!(cluster.size(), (1, GIB));
    cluster.apply(ARRIVED).unwrap();
    let state = cluster.state();
    assert_eq!(state.progress(record(&cluster)).unwrap().phase, "resizing");
    assert!(state.cancellation(record(&cluster)).is_err());
    let change = state.open_record(ObjectRef::Guest(VM), OperationType::HardwareChange);
    assert_eq!(change.unwrap().parent, Some(OPERATION));
    cluster.reach_target();
    assert_eq!((cluster.status(), cluster.size()), (None, (1, 2 * GIB)));
    assert!(record(&cluster).ended.is_some() && record(&cluster).error.is_none());
}

#[test]
fn an_aborted_migration_does_not_resize_its_vm() {
    let mut cluster = migrating();
    cluster.abort(AbortCause::SourceKept).unwrap();
    assert_eq!((cluster.status(), cluster.size()), (None, (1, GIB)));
    assert!(record(&cluster).error.is_some());
}

#[test]
fn a_resize_that_has_become_impossible_fails_the_operation() {
    let mut cluster = in_post_copy();
    cluster.control(GuestControl::Reboot).unwrap();
    cluster.apply(ARRIVED).unwrap();
    let error = record(&cluster).error.as_ref().unwrap().to_string();
    assert!(error.contains("not resized") && error.contains("rebooting"));
    let event = cluster.state().events().next_back().unwrap();
    assert_eq!((event.kind, cluster.size()), (EventKind::Failed, (1, GIB)));
}

#[test]
fn a_backup_that_is_queued_during_the_migration_waits_for_the_resize() {
    let mut cluster = in_post_copy();
    let target = cluster.create_target();
    let job = cluster.queue(tasks::backup(target, false)).unwrap();
    cluster.apply(ARRIVED).unwrap();
    let place = |cluster: &Cluster| cluster.state().place_of(cluster.job(job));
    assert_eq!(place(&cluster), JobPlace::Later);
    cluster.reach_target();
    assert_eq!((cluster.status(), cluster.size()), (None, (1, 2 * GIB)));
    assert!(record(&cluster).ended.is_some() && record(&cluster).error.is_none());
    assert_eq!(place(&cluster), JobPlace::On(node(2)));
}
