//! The clones that give a snapshot or a rollback its replicas.

use godwit_proto::cluster::{BackupCommand, Command, FeatureLevel, SyncState, WriterReport};
use godwit_proto::id::JobId;

use super::redundancy::rollback;
use super::replicated::{Cluster, node, volume};
use crate::state::ClonePlan;

fn stopped(level: FeatureLevel) -> Cluster {
    let mut cluster = Cluster::at_level(3, level);
    cluster.create_volume(1, &[1, 2]);
    cluster.create_vm(&[1]);
    cluster
}

fn plans(cluster: &Cluster, job: JobId) -> Vec<ClonePlan> {
    cluster.state().clone_plans(cluster.job(job))
}

#[test]
fn only_the_clone_of_a_stopped_vm_needs_the_writers_report() {
    let summary = |plans: Vec<ClonePlan>| {
        let each = plans.iter();
        Vec::from_iter(each.map(|one| (one.node, one.source == volume(1), one.needs_report)))
    };
    for (mut cluster, expected) in [
        (Cluster::running(3), vec![(node(2), true, false)]),
        (
            stopped(FeatureLevel::SUPPORTED),
            vec![(node(2), true, true)],
        ),
        (stopped(FeatureLevel::COMMITTED), vec![]),
    ] {
        let job = cluster.begin_snapshot();
        assert_eq!(summary(plans(&cluster, job)), expected);
    }
    let mut cluster = Cluster::running(3);
    let snapshot = cluster.snapshot();
    cluster.settle();
    let job = cluster.begin(rollback(snapshot)).unwrap();
    assert_eq!(summary(plans(&cluster, job)), [(node(2), false, false)]);
}

#[test]
fn a_clone_is_invalid_after_its_replica_was_dropped_or_found_to_differ() {
    let mut cluster = Cluster::running(3);
    let job = cluster.begin_snapshot();
    let before = plans(&cluster, job);
    cluster.drop_replica(1, 2).unwrap();
    assert_eq!(plans(&cluster, job), []);
    cluster.admit(1, cluster.id(1, 2)).unwrap();
    assert_ne!(plans(&cluster, job)[0], before[0]);
    let conflict = WriterReport::Conflict { count: 0, bytes: 1 };
    cluster.report(1, conflict).unwrap();
    assert_eq!(plans(&cluster, job), []);
}

#[test]
fn a_reported_clone_is_added_only_where_it_was_planned_and_is_not_in_sync() {
    let mut cluster = Cluster::running(3);
    let job = cluster.begin_snapshot();
    let copy = cluster.job(job).volumes[0];
    let command = Command::Backup(BackupCommand::ReplicateJob {
        job,
        attempt: 1,
        sizes: vec![1 << 30],
        clones: [1, 2, 2, 3].map(|number| (copy, node(number))).into(),
    });
    cluster.apply(command.clone()).unwrap();
    cluster.apply(command).unwrap();
    let found = cluster.volume(copy).mirrored().unwrap();
    assert_eq!(
        Vec::from_iter(found.replicas.iter().map(|one| (one.node, one.sync))),
        [(node(1), SyncState::InSync), (node(2), SyncState::New)]
    );
}
