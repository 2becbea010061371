//! A resize that is committed before its file changes (REP-13).

use godwit_proto::cluster::{
    Command, FeatureLevel, GrowthReport, OperationRecord, OperationType, Quota, ResourceCommand,
    Volume,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Timestamp;

use super::assert_refused;
use super::replicated::{Cluster, node, volume};
use super::resize::file;
use super::teams::{GIB, Teams};
use crate::state::{Cancellation, State};
use crate::volumes::{GrowthStep, VolumeError, check_length, growth_canceled, growth_step};

const fn begin(volume: &Volume, size_bytes: u64) -> Command {
    Command::Resource(ResourceCommand::BeginGrowth {
        id: volume.id,
        size_bytes,
    })
}

fn end(volume: &Volume, by: u8, error: Option<CodedError>) -> Command {
    Command::Resource(ResourceCommand::EndGrowth(Box::new(GrowthReport {
        volume: volume.id,
        began: volume.unsettled_growth().unwrap().began,
        node: node(by),
        error,
        may_have_grown: false,
    })))
}

fn quota(disk_bytes: u64) -> Quota {
    Quota {
        disk_bytes: Some(disk_bytes),
        ..Quota::default()
    }
}

fn first(cluster: &Cluster) -> &Volume {
    cluster.volume(volume(1))
}

fn records(state: &State) -> Vec<&OperationRecord> {
    let all = state.objects::<OperationRecord>();
    all.filter(|record| record.kind == OperationType::Resize)
        .collect()
}

fn step(volume: &Volume, size_bytes: u64) -> GrowthStep {
    growth_step(volume, false, Some(file(size_bytes)), None).unwrap()
}

#[test]
fn a_resize_reserves_its_quota_until_it_ends() {
    let mut teams = Teams::new();
    teams.set_quota("red", quota(3 * GIB)).unwrap();
    let [a, b] = ["red/a", "red/b"].map(|name| {
        teams.create_volume(name, GIB).unwrap();
        begin(teams.named(name), 2 * GIB)
    });
    teams.apply(a.clone()).unwrap();
    teams.apply(a).unwrap();
    assert_eq!(records(teams.state()).len(), 1);
    assert_refused(teams.apply(b.clone()), "quota");
    for (name, is_reserved) in [("red/a", true), ("red/b", false)] {
        let volume = teams.named(name);
        assert_eq!(check_length(volume, 2 * GIB, 0).is_ok(), is_reserved);
    }

    let full = CodedError::new(ErrorCode::Disk, "the pool is full");
    teams
        .apply(end(teams.named("red/a"), 1, Some(full.clone())))
        .unwrap();
    assert_eq!(records(teams.state())[0].error, Some(Box::new(full)));
    teams.apply(b).unwrap();
    teams.set_quota("red", quota(GIB)).unwrap();
    teams.apply(end(teams.named("red/b"), 1, None)).unwrap();
    assert_eq!(teams.named::<Volume>("red/b").size_bytes, 2 * GIB);
    assert_eq!(teams.state().used_by("red").disk_bytes, 3 * GIB);
}

#[test]
fn the_fix_for_an_oversized_file_works() {
    let mut teams = Teams::new();
    teams.set_quota("red", quota(GIB)).unwrap();
    teams.create_volume("red/a", GIB).unwrap();
    let volume = teams.named::<Volume>("red/a");
    let error = check_length(volume, 2 * GIB, 0).unwrap_err();
    let fix = error.coded(volume, "/pool").fix.unwrap();
    assert!(
        fix.contains("volume resize red/a --size 2147483648"),
        "{fix}"
    );
    assert!(fix.contains("project set red --disk"), "{fix}");

    let resize = begin(volume, 2 * GIB);
    teams.apply(resize.clone()).unwrap_err();
    teams.set_quota("red", quota(2 * GIB)).unwrap();
    teams.apply(resize).unwrap();
    assert_eq!(step(teams.named("red/a"), 2 * GIB), GrowthStep::Extend);
    teams.apply(end(teams.named("red/a"), 1, None)).unwrap();
    check_length(teams.named("red/a"), 2 * GIB, 0).unwrap();
}

#[test]
fn a_resize_delays_a_migration_and_follows_a_failover() {
    let mut cluster = Cluster::running(3);
    cluster.apply(begin(first(&cluster), 2 * GIB)).unwrap();
    cluster.apply(begin(first(&cluster), 3 * GIB)).unwrap_err();
    assert_refused(cluster.migrate(2), "resize-v1");
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
    assert_eq!(cluster.state().growing_on(node(2)).count(), 1);
    cluster.apply(end(first(&cluster), 1, None)).unwrap_err();
    cluster.apply(end(first(&cluster), 2, None)).unwrap();
    assert_eq!(first(&cluster).size_bytes, 2 * GIB);
    assert!(cluster.vm().controls.is_changing());
    let record = records(cluster.state())[0];
    assert!(record.ended.is_some() && record.error.is_none());
}

#[test]
fn a_resize_is_canceled_only_if_its_file_has_not_grown() {
    let mut cluster = Cluster::new(1);
    cluster.create_plain(1, 1, 1).unwrap();
    cluster.apply(begin(first(&cluster), 2 * GIB)).unwrap();
    assert_eq!(step(first(&cluster), GIB), GrowthStep::Extend);
    assert_eq!(
        step(first(&cluster), 512),
        GrowthStep::Fail(VolumeError::Missing)
    );
    let Ok(Cancellation::Command(cancel)) =
        cluster.state().cancellation(records(cluster.state())[0])
    else {
        panic!("it cannot be canceled");
    };
    cluster.apply((*cancel).clone()).unwrap();
    assert_eq!(step(first(&cluster), GIB), GrowthStep::Cancel);
    assert_eq!(step(first(&cluster), 2 * GIB), GrowthStep::Extend);
    let report = end(first(&cluster), 1, Some(growth_canceled()));
    cluster.apply(report.clone()).unwrap();
    assert_eq!(first(&cluster).reserved_bytes(), GIB);

    // Late commands do not affect the next resize, but a deletion ends it.
    cluster.apply(begin(first(&cluster), 2 * GIB)).unwrap();
    cluster.apply(report).unwrap_err();
    cluster.apply(*cancel).unwrap_err();
    cluster.erase(1).unwrap();
    assert_eq!(cluster.state().open_records().count(), 0);
}

#[test]
fn a_resize_in_one_entry_has_a_record_from_level_4() {
    for (level, count) in [(FeatureLevel::COMMITTED, 0), (FeatureLevel::OPERATIONS, 1)] {
        let mut cluster = Cluster::at_level(2, level);
        cluster.create_plain(1, 1, 1).unwrap();
        let grow = ResourceCommand::GrowVolume {
            id: volume(1),
            size_bytes: 2 * GIB,
        };
        cluster.apply(Command::Resource(grow)).unwrap();
        cluster.create_vm(&[1]);
        assert_eq!(first(&cluster).growth.iter().count(), count);
        assert_eq!(records(cluster.state()).len(), count);
        assert_eq!(cluster.state().open_records().count(), 0);
    }
}

#[test]
fn an_inaccessible_file_fails_its_resize_unless_it_may_have_grown() {
    let error = CodedError::new(ErrorCode::Disk, "the pool is not mounted");
    let report = |cluster: &Cluster| cluster.state().stalled_growth(node(1), volume(1), &error);
    let stall = |cluster: &mut Cluster| {
        let start = begin(first(cluster), 2 * GIB);
        cluster.apply(start).unwrap();
        let stalled = ResourceCommand::EndGrowth(Box::new(report(cluster).unwrap()));
        cluster.apply(Command::Resource(stalled)).unwrap();
        assert_eq!(report(cluster), None);
    };
    let mut replicated = Cluster::running(3);
    stall(&mut replicated);
    assert_eq!(
        records(replicated.state())[0].error.as_deref(),
        Some(&error)
    );
    replicated.migrate(2).unwrap();

    let mut plain = Cluster::new(1);
    plain.create_plain(1, 1, 1).unwrap();
    stall(&mut plain);
    let state = plain.state();
    let progress = state.progress(records(state)[0]).unwrap();
    assert!(progress.waits_for[0].contains("not mounted"));
    assert!(
        state
            .events()
            .any(|event| event.message.contains("not mounted"))
    );
    assert_eq!(first(&plain).reserved_bytes(), 2 * GIB);
    plain.apply(end(first(&plain), 1, None)).unwrap();
    assert_eq!(first(&plain).size_bytes, 2 * GIB);
}

fn cancel(state: &State) -> Command {
    Command::Resource(
        state
            .overdue_resizes(Timestamp::from_millis(u64::MAX))
            .remove(0),
    )
}

#[test]
fn an_abandoned_resize_allows_either_size_until_its_file_is_checked() {
    for length in [GIB, 2 * GIB] {
        let mut teams = Teams::new();
        teams.create_volume("red/a", GIB).unwrap();
        teams.apply(begin(teams.named("red/a"), 2 * GIB)).unwrap();
        teams.apply(cancel(teams.state())).unwrap();
        teams.apply(cancel(teams.state())).unwrap();
        assert_eq!(teams.state().open_records().count(), 0);
        assert_eq!(teams.state().used_by("red").disk_bytes, 2 * GIB);
        check_length(teams.named("red/a"), length, 0).unwrap();
        teams
            .apply(begin(teams.named("red/a"), 3 * GIB))
            .unwrap_err();

        let volume = teams.state().growing_on(node(1)).next().unwrap();
        let error = (step(volume, length) == GrowthStep::Cancel).then(growth_canceled);
        let report = end(volume, 1, error);
        teams.apply(report).unwrap();
        assert_eq!(teams.named::<Volume>("red/a").size_bytes, length);
        assert_eq!(teams.state().used_by("red").disk_bytes, length);
        assert_eq!(records(teams.state()).len(), 1);
    }
}

#[test]
fn a_resize_times_out() {
    let mut cluster = Cluster::new(1);
    cluster.create_plain(1, 1, 1).unwrap();
    cluster.apply(begin(first(&cluster), 2 * GIB)).unwrap();
    let state = cluster.state();
    assert!(state.overdue_resizes(state.now()).is_empty());
    let timeout = cancel(state);
    cluster.workload.apply_after(600_000, timeout).unwrap();
    let error = records(cluster.state())[0].error.as_ref().unwrap();
    assert_eq!(error.code(), ErrorCode::TimedOut);
    assert_eq!(first(&cluster).reserved_bytes(), 2 * GIB);

    // A repetition is a new operation, which a late report does not end.
    let late = end(first(&cluster), 1, Some(growth_canceled()));
    cluster.apply(begin(first(&cluster), 2 * GIB)).unwrap();
    cluster.apply(late).unwrap_err();
    assert_eq!(cluster.state().open_records().count(), 1);
}
