//! The records of operations, and the conflict table.

use godwit_proto::cluster::{
    AccessRole, BackupCommand, CertificateCommand, Command, FeatureLevel, Grant, GuestControl,
    MigrationReason, NodeCommand, ObjectRef, ObservedState, OperationRecord, OperationType as Type,
    ReplicaChange, RollChange, RollCommand, RollOptions, StandbyChange, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, OperationId};

use super::redundancy::{assert_fixed, rollback};
use super::replicated::{Cluster, VM, node, pool};
use super::{restored, tasks};
use crate::scheduler::Space;
use crate::state::{Cancellation, Refusal};
use crate::{commands, plan};

const CANCELED: Option<Result<(), ErrorCode>> = Some(Err(ErrorCode::Cancelled));

fn latest(cluster: &Cluster, kind: Type) -> &OperationRecord {
    let all = cluster.state().objects::<OperationRecord>();
    all.filter(|record| record.kind == kind)
        .max_by_key(|record| record.meta.revision)
        .unwrap()
}

/// `None` while the latest operation of this type is in progress.
fn outcome(cluster: &Cluster, kind: Type) -> Option<Result<(), ErrorCode>> {
    let record = latest(cluster, kind);
    let error = record.error.as_ref().map(|error| error.code());
    record.ended.map(|_| error.map_or(Ok(()), Err))
}

/// What the latest operation of this type waits for.
fn waits_for(cluster: &Cluster, kind: Type) -> Vec<String> {
    let progress = cluster.state().progress(latest(cluster, kind));
    progress.unwrap().waits_for
}

/// The number of migrations that the drain of node 1 would begin.
fn drain_steps(cluster: &Cluster) -> usize {
    let (state, space) = (cluster.state(), Space::default());
    let round = plan::drain_round(state, &space, node(1), None, &[].into());
    round.plan.steps.len()
}

#[test]
fn a_migration_names_its_drain_and_both_records_end_with_it() {
    let mut cluster = Cluster::running(3);
    cluster.drain(1, false).unwrap();
    let drain = latest(&cluster, Type::Drain).id;
    cluster
        .migrate_for(2, MigrationReason::Drain(drain))
        .unwrap();
    let record = latest(&cluster, Type::Migration);
    assert_eq!(
        (record.parent, record.objects[0]),
        (Some(drain), ObjectRef::Guest(VM))
    );
    assert!(
        record.is_in_project
            && !record.requester.is_empty()
            && !latest(&cluster, Type::Drain).is_in_project
    );
    assert_eq!(restored(cluster.state()).open_records().count(), 2);
    cluster.open_window().unwrap();
    cluster.complete().unwrap();
    assert_eq!(
        [Type::Migration, Type::Drain].map(|kind| outcome(&cluster, kind)),
        [Some(Ok(())); 2]
    );
}

#[test]
fn an_operation_that_ends_in_its_first_entry_has_a_record() {
    let mut cluster = Cluster::running(3);
    cluster.drain(3, false).unwrap();
    assert_eq!(outcome(&cluster, Type::Drain), Some(Ok(())));
}

#[test]
fn a_failover_waits_for_no_operation_and_ends_when_the_vm_runs() {
    let mut cluster = Cluster::running(3);
    cluster.begin_snapshot();
    cluster.change(1, ReplicaChange::MovePool(pool(2))).unwrap();
    cluster.control(GuestControl::Reboot).unwrap();
    cluster.lapse(1).unwrap();
    assert_eq!(waits_for(&cluster, Type::Reboot), ["node n1 is down"]);
    cluster.fail_over(2).unwrap();
    assert_eq!(outcome(&cluster, Type::Failover), None);
    cluster.observe(ObservedState::Paused).unwrap();
    assert_eq!(outcome(&cluster, Type::Failover), None);
    cluster.observe(ObservedState::Running).unwrap();
    assert_eq!(
        [Type::Failover, Type::Reboot].map(|kind| outcome(&cluster, kind)),
        [Some(Ok(())); 2]
    );
}

#[test]
fn operations_in_progress_get_records_at_level_4_and_can_be_canceled_once() {
    let mut cluster = Cluster::running_at(3, FeatureLevel::COMMITTED);
    cluster.begin_snapshot();
    cluster.change(1, ReplicaChange::MovePool(pool(2))).unwrap();
    cluster.drain(1, false).unwrap();
    assert_eq!(cluster.state().objects::<OperationRecord>().len(), 0);
    cluster.raise_level(FeatureLevel::OPERATIONS);
    for kind in [Type::Snapshot, Type::VolumeMove, Type::Drain] {
        let Ok(Cancellation::Command(command)) =
            cluster.state().cancellation(latest(&cluster, kind))
        else {
            panic!("{kind:?} cannot be canceled")
        };
        cluster.apply(*command).unwrap();
        assert_eq!(outcome(&cluster, kind), CANCELED);
        assert_eq!(
            cluster.state().cancellation(latest(&cluster, kind)),
            Err(Refusal::OperationEnded)
        );
    }
}

#[test]
fn only_finished_records_are_forgotten() {
    let mut cluster = Cluster::running(3);
    cluster.begin_snapshot();
    let target = cluster.create_target();
    for _ in 0..limits::MAX_FINISHED_RECORDS + 2 {
        let id = JobId::from_bytes(cluster.new_id());
        for command in [
            BackupCommand::CreateJob(id, Box::new(tasks::prune(target))),
            BackupCommand::CancelJob(id),
        ] {
            cluster.workload.apply(Command::Backup(command)).unwrap();
        }
    }
    let records = cluster.state().objects::<OperationRecord>();
    assert_eq!(
        records.filter(|record| !record.kind.is_routine()).count(),
        limits::MAX_FINISHED_RECORDS + 1
    );
    assert_eq!(outcome(&cluster, Type::Snapshot), None);
}

#[test]
fn a_resync_lasts_until_the_replica_is_in_sync_or_removed() {
    let mut cluster = Cluster::running(3);
    cluster.drop_replica(1, 2).unwrap();
    cluster.lapse(2).unwrap();
    let record = latest(&cluster, Type::Resync);
    assert_eq!(
        record.objects[1..],
        [ObjectRef::Node(node(2)), ObjectRef::Guest(VM)]
    );
    assert_eq!(waits_for(&cluster, Type::Resync)[0], "node n2 is down");
    assert!(cluster.state().cancellation(record).is_err());
    cluster.grant(2).unwrap();
    cluster.sync();
    assert_eq!(outcome(&cluster, Type::Resync), Some(Ok(())));

    cluster.drop_replica(1, 2).unwrap();
    assert_eq!(outcome(&cluster, Type::Resync), None);
    cluster
        .change(1, ReplicaChange::Discard(cluster.id(1, 2)))
        .unwrap();
    assert_eq!(outcome(&cluster, Type::Resync), CANCELED);
}

#[test]
fn a_resync_that_is_no_longer_wanted_has_not_succeeded() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::SetWanted(3)).unwrap();
    cluster.change(1, ReplicaChange::Add(node(3))).unwrap();
    assert_eq!(outcome(&cluster, Type::Resync), None);
    cluster.change(1, ReplicaChange::SetWanted(2)).unwrap();
    let retire = ReplicaChange::Retire(cluster.id(1, 3));
    cluster.change(1, retire).unwrap();
    assert_eq!(outcome(&cluster, Type::Resync), CANCELED);
}

#[test]
fn the_disk_copy_of_a_migration_is_no_resync() {
    let mut cluster = Cluster::running(3);
    cluster.migrate(3).unwrap();
    let open = cluster.state().open_records().map(|record| record.kind);
    assert_eq!(Vec::from_iter(open), [Type::Migration]);
}

#[test]
fn routine_operations_do_not_displace_the_others() {
    let mut cluster = Cluster::running(3);
    cluster.drain(3, false).unwrap();
    for _ in 0..=limits::MAX_FINISHED_ROUTINE_RECORDS {
        cluster.drop_replica(1, 2).unwrap();
        cluster.admit(1, cluster.id(1, 2)).unwrap();
    }
    assert_eq!(outcome(&cluster, Type::Drain), Some(Ok(())));
    assert_eq!(
        restored(cluster.state()).objects::<OperationRecord>().len(),
        limits::MAX_FINISHED_ROUTINE_RECORDS + 1
    );
}

#[test]
fn seeding_ends_when_the_standby_is_armed_or_dropped() {
    let mut cluster = Cluster::running(3);
    cluster.want_standby();
    let lost = CodedError::new(ErrorCode::TimedOut, "no answer");
    for (error, code) in [
        (Some(lost), ErrorCode::TimedOut),
        (None, ErrorCode::Cancelled),
    ] {
        cluster.standby(2, StandbyChange::Assign).unwrap();
        assert_eq!(outcome(&cluster, Type::StandbySeeding), None);
        cluster.standby(2, StandbyChange::Drop(error)).unwrap();
        assert_eq!(outcome(&cluster, Type::StandbySeeding), Some(Err(code)));
    }
    cluster.arm(2).unwrap();
    assert_eq!(outcome(&cluster, Type::StandbySeeding), Some(Ok(())));
}

#[test]
fn resyncs_seedings_and_ca_replacements_get_records_only_at_level_5() {
    let mut cluster = Cluster::running_at(3, FeatureLevel::OPERATIONS);
    cluster.want_standby();
    cluster.standby(2, StandbyChange::Assign).unwrap();
    cluster.create_volume(2, &[1, 2]);
    cluster.change(2, ReplicaChange::SetWanted(3)).unwrap();
    cluster.change(2, ReplicaChange::Add(node(3))).unwrap();
    cluster
        .apply(Command::Certificate(CertificateCommand::ReplaceCa))
        .unwrap();
    assert_eq!(cluster.state().objects::<OperationRecord>().len(), 0);
    cluster.raise_level(FeatureLevel::HEALTH);
    for (kind, phase) in [
        (Type::Resync, "copying"),
        (Type::StandbySeeding, "preparing"),
        (Type::CaReplacement, "distributing"),
    ] {
        let progress = cluster.state().progress(latest(&cluster, kind));
        assert_eq!(progress.unwrap().phase, phase);
    }
}

#[test]
fn from_level_5_an_operator_may_start_and_cancel_an_upgrade_of_only_vms() {
    let operator = [Grant {
        role: AccessRole::Operator,
        project: None,
    }];
    let roll = OperationId::from_bytes([7; 16]);
    let command = |change| Command::Roll(RollCommand { roll, change });
    let start = |is_upgrade, batches| {
        let options = RollOptions {
            is_upgrade,
            timeout_s: 1,
            ..RollOptions::default()
        };
        command(RollChange::Start(options, batches))
    };
    for (level, is_upgrade, batches, is_allowed) in [
        (FeatureLevel::HEALTH, true, Vec::new(), true),
        (FeatureLevel::HEALTH, true, vec![vec![node(1)]], false),
        (FeatureLevel::HEALTH, false, vec![vec![node(1)]], false),
        (FeatureLevel::OPERATIONS, true, Vec::new(), false),
    ] {
        let (mut cluster, start) = (Cluster::at_level(3, level), start(is_upgrade, batches));
        assert_eq!(
            cluster.state().authorize(&operator, &start).is_ok(),
            is_allowed
        );
        cluster.apply(start).unwrap();
        let abort = command(RollChange::Abort);
        assert_eq!(
            cluster.state().authorize(&operator, &abort).is_ok(),
            is_allowed
        );
    }
}

#[test]
fn a_rejection_names_the_operation_in_the_way() {
    let mut cluster = Cluster::running(3);
    cluster.migrate(2).unwrap();
    let error = cluster
        .control(GuestControl::Pause)
        .unwrap_err()
        .to_coded_error();
    let record = latest(&cluster, Type::Migration);
    assert_eq!(error.code(), ErrorCode::WrongState);
    assert!(
        error.message.contains(&record.meta.name)
            && error.fix.unwrap().contains(&record.id.to_string())
    );
}

#[test]
fn a_planned_migration_interrupts_no_snapshot_and_no_rollback() {
    for reason in [
        MigrationReason::Rebalance,
        MigrationReason::Drain(OperationId::from_bytes([1; 16])),
    ] {
        assert_fixed(&[&[1, 2]], |cluster| {
            cluster.begin_snapshot();
            cluster.migrate_for(2, reason.clone()).is_err()
        });
        assert_fixed(&[&[1, 2]], |cluster| {
            let snapshot = cluster.snapshot();
            cluster.begin(rollback(snapshot)).unwrap();
            cluster.migrate_for(2, reason.clone()).is_err()
        });
    }
}

#[test]
fn a_drain_shows_the_snapshot_that_it_waits_for_and_then_continues() {
    let mut cluster = Cluster::running(3);
    let job = cluster.begin_snapshot();
    cluster.drain(1, false).unwrap();
    assert_eq!(drain_steps(&cluster), 0);
    assert!(waits_for(&cluster, Type::Drain)[0].contains(&cluster.job(job).meta.name));
    cluster.replicate(job).unwrap();
    assert_eq!(drain_steps(&cluster), 1);
}

#[test]
fn the_progress_of_a_drain_counts_the_vms_that_its_plan_could_not_place() {
    let mut cluster = Cluster::running(3);
    let operation = OperationId::from_bytes(cluster.new_id());
    let departed = [(GuestId::from_bytes([9; 16]), node(2))];
    let drain = NodeCommand::Drain {
        node: node(1),
        operation,
        plan: Some(commands::drain_plan(node(1), operation, departed).into()),
        use_reserve: false,
        stopped_vms: true,
        move_replicas: false,
        stop_blocked_s: None,
    };
    cluster.apply(Command::Node(drain)).unwrap();
    let progress = cluster.state().progress(latest(&cluster, Type::Drain));
    assert_eq!(progress.unwrap().percent, Some(50));
}

#[test]
fn a_drain_waits_for_a_snapshot_only_from_level_4() {
    assert_fixed(&[&[1, 2]], |cluster| {
        cluster.begin_snapshot();
        cluster.drain(1, false).unwrap();
        drain_steps(cluster) == 0
    });
}

/// The rollback would erase whichever volume is attached when it completes.
#[test]
fn the_disks_of_a_stopped_vm_cannot_be_exchanged_during_its_rollback() {
    assert_fixed(&[&[1, 2]], |cluster| {
        let snapshot = cluster.snapshot();
        cluster.create_volume(2, &[1, 2]);
        cluster.observe(ObservedState::Stopped).unwrap();
        cluster.begin(rollback(snapshot)).unwrap();
        let other = super::replicated::volume(2);
        cluster.update(|vm| vm.volumes[0].volume = other).is_err()
    });
}

#[test]
fn a_rollback_is_rejected_while_a_disk_moves() {
    assert_fixed(&[&[1, 2]], |cluster| {
        let snapshot = cluster.snapshot();
        cluster.change(1, ReplicaChange::MovePool(pool(2))).unwrap();
        let begun = cluster.begin(rollback(snapshot));
        begun.is_err_and(|refusal| refusal.to_string().contains("moving to another pool"))
    });
}

#[test]
fn a_disk_cannot_move_during_a_rollback() {
    assert_fixed(&[&[1, 2]], |cluster| {
        let snapshot = cluster.snapshot();
        cluster.begin(rollback(snapshot)).unwrap();
        let moved = cluster.change(1, ReplicaChange::MovePool(pool(2)));
        moved.is_err_and(|refusal| refusal.to_string().contains("unfinished rollback"))
    });
}
