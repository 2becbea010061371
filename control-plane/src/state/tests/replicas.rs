//! The rules for replicas in the log (`docs/spec/replication.md`).

use godwit_proto::cluster::{AbortCause, ObservedState, Owner, ReplicaChange, WriterReport};
use godwit_proto::id::Epoch;

use super::replicated::{Cluster, node, pool, volume};
use super::restored;
use crate::controller::desired;

#[test]
fn a_report_with_an_old_term_or_version_is_rejected() {
    let mut cluster = Cluster::running(3);
    cluster.drop_replica(1, 2).unwrap();
    let admit = |version| WriterReport::Admit {
        replica: 2,
        version,
        bytes: 0,
        damage: None,
    };
    let (term, version) = (cluster.of(1).writer.term, cluster.of(1).version);
    cluster.drop_replica(1, 2).unwrap();
    cluster
        .report(1, admit(version))
        .expect_err("it failed again while the admission was in flight");
    cluster.observe(ObservedState::Stopped).unwrap();
    let version = cluster.of(1).version;
    cluster
        .change(1, ReplicaChange::Report(term, admit(version)))
        .expect_err("a previous writer");
    cluster.drop_replica(1, 1).expect_err("the primary");
    cluster.report(1, admit(version)).unwrap();
    assert_eq!(cluster.layout(1), "1* 2");
}

#[test]
fn of_a_drop_and_a_failover_only_the_first_is_applied() {
    let mut cluster = Cluster::running(3);
    cluster.lapse(1).unwrap();
    let (term, version) = (cluster.of(1).writer.term, cluster.of(1).version);
    let drop = ReplicaChange::Report(
        term,
        WriterReport::Drop {
            replica: 2,
            version,
            reason: "partition".into(),
        },
    );
    let mut other = cluster.clone();
    cluster.change(1, drop.clone()).unwrap();
    cluster.fail_over(2).expect_err("stale");
    other.fail_over(3).expect_err("no replica");
    other.fail_over(2).unwrap();
    other.change(1, drop).expect_err("fenced");
    assert_eq!([cluster.layout(1), other.layout(1)], ["1* 2?", "1 2*"]);
}

#[test]
fn the_handover_window_needs_the_target_in_sync_and_keeps_it_so() {
    let mut cluster = Cluster::running(3);
    cluster.migrate(3).unwrap();
    cluster.open_window().expect_err("still copying");
    assert!(desired(cluster.state(), node(3)).guests.is_empty());
    cluster.sync();
    cluster.open_window().unwrap();
    cluster
        .drop_replica(1, 3)
        .expect_err("the target may be running");
    cluster.drop_replica(1, 2).unwrap();
    cluster
        .admit(1, 2)
        .expect_err("the target would not wait for it");
    let successor = cluster.of(1).successor;
    cluster.complete().unwrap();
    assert_eq!(Some(cluster.of(1).writer), successor);
    cluster.admit(1, 2).unwrap();
    assert_eq!(
        cluster.layout(1),
        "1 2 3*",
        "the target has not opened its replica"
    );
    cluster.sync();
    assert_eq!(cluster.layout(1), "2 3*");
}

#[test]
fn every_abort_leaves_the_primary_with_the_owner_and_no_extra_replica() {
    for (cause, keeps_term, layouts) in [
        (AbortCause::NotOpened, true, ["1* 2", "1* 2"]),
        (AbortCause::SourceKept, true, ["1* 2", "1* 2"]),
        (AbortCause::TargetGone, true, ["1* 2", "1* 2"]),
        (AbortCause::TargetNeverRan, false, ["1* 2", "1* 2"]),
        (AbortCause::SourceGone, false, ["1 2*", "2 3*"]),
    ] {
        for (target, layout) in [2, 3].into_iter().zip(layouts) {
            let mut cluster = Cluster::running(3);
            let term = cluster.of(1).writer.term;
            cluster.migrate(target).unwrap();
            cluster.sync();
            if cause != AbortCause::NotOpened {
                cluster.open_window().unwrap();
            }
            cluster.abort(cause).unwrap();
            cluster.sync();
            assert_eq!(cluster.layout(1), layout, "{cause:?}");
            assert_eq!(cluster.of(1).writer.term == term, keeps_term, "{cause:?}");
            assert_eq!(cluster.of(1).successor, None);
        }
    }
}

#[test]
fn a_failure_of_the_source_or_target_replica_aborts_a_migration() {
    let mut cluster = Cluster::running(3);
    cluster.migrate(3).unwrap();
    cluster.drop_replica(1, 2).unwrap();
    assert!(cluster.is_migrating());
    let failures: [fn(&mut Cluster) -> _; 3] = [
        |one| one.drop_replica(1, 3),
        |one| one.damage(1, 3, false),
        |one| one.damage(1, 1, false),
    ];
    for fail in failures {
        let mut cluster = cluster.clone();
        fail(&mut cluster).unwrap();
        assert!(!cluster.is_migrating());
        assert_eq!(cluster.layout(1), "1* 2?");
    }
}

#[test]
fn an_offline_migration_completes_when_all_volumes_are_in_sync_on_the_target() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2]);
    cluster.create_volume(2, &[1, 2]);
    cluster.create_vm(&[1, 2]);
    cluster.migrate(2).unwrap();
    assert!(!cluster.is_migrating(), "nothing to copy");
    cluster.migrate(3).unwrap();
    cluster.admit(1, 3).unwrap();
    assert_eq!(
        [cluster.layout(1), cluster.layout(2)],
        ["1 2* 3", "1 2* 3?"]
    );
    cluster.admit(2, 3).unwrap();
    assert!(!cluster.is_migrating());
    cluster.sync();
    assert_eq!([cluster.layout(1), cluster.layout(2)], ["1 3*", "1 3*"]);
}

#[test]
fn a_move_to_another_pool_keeps_the_old_replicas_until_the_vm_has_switched() {
    let pools = |cluster: &Cluster| {
        cluster
            .of(1)
            .replicas
            .iter()
            .map(|one| one.pool)
            .collect::<Vec<_>>()
    };
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::MovePool(pool(2))).unwrap();
    cluster.migrate(2).expect_err("it is moving");
    // The move can be canceled at every stage.
    for _ in 0..3 {
        let mut canceled = cluster.clone();
        canceled
            .change(1, ReplicaChange::MovePool(pool(1)))
            .unwrap();
        (0..3).for_each(|_| canceled.sync());
        assert_eq!(pools(&canceled), [pool(1); 2]);
        assert_eq!(canceled.layout(1), "1* 2");
        assert!(cluster.of(1).writer.replica != 1 || pools(&cluster).len() == 4);
        cluster.sync();
    }
    assert_eq!(pools(&cluster), [pool(2); 2]);
}

#[test]
fn a_stale_replica_is_recovered_only_when_no_other_works_and_the_vm_cannot_be_running() {
    let mut cluster = Cluster::running(3);
    cluster.drop_replica(1, 2).unwrap();
    cluster.change(1, ReplicaChange::Add(node(3))).unwrap();
    cluster
        .change(1, ReplicaChange::Recover(2))
        .expect_err("the primary works");
    cluster.damage(1, 1, true).unwrap();
    cluster
        .change(1, ReplicaChange::Recover(2))
        .expect_err("the VM may be running");
    cluster.lapse(1).unwrap();
    cluster
        .change(1, ReplicaChange::Discard(2))
        .expect_err("it may be needed");
    cluster
        .change(1, ReplicaChange::Recover(3))
        .expect_err("incomplete");
    cluster.change(1, ReplicaChange::Recover(2)).unwrap();
    assert_eq!(cluster.layout(1), "1? 2* 3?");
    assert_eq!(cluster.vm().ownership.owner, Owner::Nobody);
    cluster.start(2).unwrap();
}

#[test]
fn a_lost_primary_leaves_the_in_sync_set_when_another_replica_takes_over() {
    let mut cluster = Cluster::running(3);
    cluster.damage(1, 1, true).unwrap();
    cluster.observe(ObservedState::Stopped).unwrap();
    cluster.start(1).expect_err("another replica works");
    cluster.start(2).unwrap();
    assert_eq!(cluster.layout(1), "1? 2*");
}

#[test]
fn erasing_a_volume_removes_its_other_replicas() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2]);
    cluster.erase(1).unwrap();
    assert_eq!(cluster.layout(1), "1*");
    assert!(desired(cluster.state(), node(2)).volumes[0].may_erase);
    cluster
        .change(1, ReplicaChange::Add(node(3)))
        .expect_err("it is being deleted");
    cluster.change(1, ReplicaChange::Erased(2)).unwrap();
    assert_eq!(desired(cluster.state(), node(2)).volumes, []);
}

#[test]
fn removing_the_node_with_the_last_in_sync_replica_needs_force_and_promotes_no_stale_one() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2, 3]);
    cluster.remove(1, false).unwrap();
    assert_eq!(cluster.layout(1), "2 3*");
    cluster.lapse(2).unwrap();
    cluster
        .remove(3, false)
        .expect_err("node 2 may never return");
    cluster.drop_replica(1, 2).unwrap();
    cluster.grant(2).unwrap();
    cluster.remove(3, false).expect_err("the last copy");
    cluster.remove(3, true).unwrap();
    cluster
        .change(1, ReplicaChange::Promote(2))
        .expect_err("stale");
    assert_eq!(
        restored(cluster.state()).volume(volume(1)),
        cluster.state().volume(volume(1))
    );
    cluster.change(1, ReplicaChange::Recover(2)).unwrap();
    assert_eq!(cluster.layout(1), "2*");
}

#[test]
fn only_its_node_adopts_a_volume_of_a_released_version() {
    let mut cluster = Cluster::new(2);
    cluster.create_plain(1, 1, 0).unwrap();
    cluster
        .change(1, ReplicaChange::SetWanted(2))
        .expect_err("not adopted");
    cluster
        .change(1, ReplicaChange::Adopt(node(2), None))
        .expect_err("another node");
    cluster
        .change(1, ReplicaChange::Adopt(node(1), Some(Epoch::new(1))))
        .expect_err("no such process");
    cluster
        .change(1, ReplicaChange::Adopt(node(1), None))
        .unwrap();
    cluster
        .change(1, ReplicaChange::Adopt(node(1), None))
        .expect_err("twice");
    for wanted in 0..5 {
        let result = cluster.change(1, ReplicaChange::SetWanted(wanted));
        assert_eq!(result.is_ok(), (1..=2).contains(&wanted));
    }
}

#[test]
fn a_snapshot_has_the_replicas_and_both_writers() {
    let mut cluster = Cluster::running(3);
    cluster.migrate(3).unwrap();
    cluster.sync();
    cluster.open_window().unwrap();
    cluster.damage(1, 2, true).unwrap();
    assert!(
        restored(cluster.state())
            .volumes()
            .eq(cluster.state().volumes())
    );
}
