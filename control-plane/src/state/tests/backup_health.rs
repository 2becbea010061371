//! A backup that stops is noticed, whatever has stopped it.

use godwit_proto::cluster::{
    AccessCommand, BackupCommand, BackupSchedule, ClusterCommand, Command, Credential,
    FeatureLevel, Identity, Job, Labels, ObservedState, SchedulePlan,
};
use godwit_proto::id::{IdentityId, JobId, ScheduleId, TargetId, Timestamp};

use super::replicated::{Cluster, node};
use super::{commands, restored, tasks};
use crate::invariants;

const HOUR: u64 = 3_600_000;
const FAR: TargetId = TargetId::from_bytes([1; 16]);
const NEAR: TargetId = TargetId::from_bytes([2; 16]);
const SCHEDULE: ScheduleId = ScheduleId::from_bytes([1; 16]);
const LEAD: Command = Command::Cluster(ClusterCommand::Lead { node: node(1) });

/// A VM with a schedule to `FAR`.
fn scheduled(mut cluster: Cluster, minutes: &[u16], weekdays: u8) -> Cluster {
    cluster.create_target();
    let access = Box::new(cluster.backup_target(FAR).access.clone());
    let plan = Box::new(SchedulePlan {
        target: FAR,
        guests: Labels::none(),
        minutes: minutes.into(),
        weekdays,
        time_zone: "UTC".into(),
        keep: [0; 6],
    });
    for command in [
        BackupCommand::PutTarget {
            id: NEAR,
            name: "near".into(),
            access,
            expected: None,
        },
        BackupCommand::PutSchedule {
            id: SCHEDULE,
            name: "regular".into(),
            plan,
        },
    ] {
        cluster.backup(command).unwrap();
    }
    cluster
}

fn begin(cluster: &mut Cluster, target: TargetId) -> JobId {
    cluster.begin(tasks::backup(target, false)).unwrap()
}

fn back_up(cluster: &mut Cluster, target: TargetId, succeeds: bool) {
    let job = begin(cluster, target);
    match succeeds {
        true => cluster.finish(job).unwrap(),
        false => cluster.cancel(job).unwrap(),
    }
}

fn trigger(cluster: &mut Cluster, due: Timestamp) {
    cluster
        .backup(BackupCommand::Trigger {
            schedule: SCHEDULE,
            due,
            missed: None,
        })
        .unwrap();
}

fn after(cluster: &Cluster, hours: u64) -> Timestamp {
    Timestamp::from_millis(cluster.state().now().as_millis() + hours * HOUR)
}

fn set_back(cluster: &mut Cluster, by: u8, clock: Timestamp, leader: Timestamp) -> bool {
    let command = Command::Cluster(ClusterCommand::SetTimeBack {
        node: node(by),
        clock,
    });
    let entry = commands::entry(leader, command);
    cluster.workload.state.try_apply(&entry).is_ok()
}

#[test]
fn a_failure_lasts_until_a_backup_to_the_same_target_succeeds() {
    let initial = || scheduled(Cluster::running(3), &[120], 0x7f);
    // Every sequence of three successes or failures in two targets.
    for sequence in 0..64_usize {
        let (mut cluster, mut failing) = (initial(), [false; 2]);
        for step in [sequence & 3, (sequence >> 2) & 3, sequence >> 4] {
            failing[step / 2] = step % 2 == 1;
            back_up(&mut cluster, [FAR, NEAR][step / 2], !failing[step / 2]);
        }
        let has_error = |cluster: &Cluster| cluster.backups().last_error.is_some();
        let problems = cluster.state().backup_problems(after(&cluster, 0));
        assert_eq!(
            [FAR, NEAR].map(|id| problems.iter().any(|one| one.target.unwrap().id == id)),
            failing
        );
        assert_eq!(has_error(&cluster), failing.contains(&true));
        cluster.backup(BackupCommand::DeleteTarget(NEAR)).unwrap();
        assert_eq!(has_error(&cluster), failing[0]);
    }
}

#[test]
fn a_backup_is_overdue_after_the_longest_interval_of_its_schedule_and_a_margin() {
    let hourly = Vec::from_iter((0..24).map(|hour| hour * 60));
    for (minutes, weekdays, hours) in [
        (&hourly[..], 0x7f, 3),
        (&[120], 0x7f, 36),
        (&[120], 0x1f, 96),
        (&[120], 0x40, 192),
    ] {
        for history in ["none", "success", "failure", "hang"] {
            let mut cluster = scheduled(Cluster::running(3), minutes, weekdays);
            match history {
                "none" => {}
                "hang" => _ = begin(&mut cluster, FAR),
                _ => back_up(&mut cluster, FAR, history == "success"),
            }
            cluster
                .workload
                .apply_after((hours - 1) * HOUR, LEAD)
                .unwrap();
            if history != "hang" {
                back_up(&mut cluster, NEAR, true);
            }
            if history != "none" {
                let now = after(&cluster, 0);
                trigger(&mut cluster, now);
            }
            let is_overdue = |later| {
                cluster
                    .state()
                    .backup_problems(after(&cluster, later))
                    .iter()
                    .any(|one| one.is_overdue)
            };
            assert_eq!([0, 2].map(is_overdue), [false, true], "{hours} {history}");
        }
    }
}

#[test]
fn the_time_is_set_back_only_on_the_word_of_two_clocks_or_of_a_plausible_only_one() {
    let (old, new) = (FeatureLevel::COMMITTED, FeatureLevel::SUPPORTED);
    // The clocks of the proposer and the leader, in hours. The cluster time is 720.
    for (nodes, level, by, own, leader, expected) in [
        (3, new, 2, 1, 1, true),
        (3, old, 2, 1, 1, false),
        (3, new, 1, 1, 1, false),
        (3, new, 2, 1, 720, false),
        (3, new, 2, 720, 1, false),
        (3, new, 2, 720, 720, false),
        (1, new, 1, 1, 1, true),
        (1, new, 1, 0, 0, false),
    ] {
        let mut cluster = Cluster::at_level(nodes, level);
        cluster.workload.apply_after(720 * HOUR, LEAD).unwrap();
        let [own, leader] = [own, leader].map(|hours| Timestamp::from_millis(hours * HOUR));
        assert_eq!(
            set_back(&mut cluster, by, own, leader),
            expected,
            "{nodes} {by} {own:?} {leader:?}"
        );
    }
}

#[test]
fn nothing_waits_for_the_future_after_the_time_was_set_back() {
    let mut cluster = scheduled(Cluster::running(3), &[120], 0x7f);
    let real = after(&cluster, 1);
    // No other number in the state begins with these digits.
    cluster
        .workload
        .apply_after(7_777_777_000_000, LEAD)
        .unwrap();
    back_up(&mut cluster, FAR, true);
    cluster.snapshot();
    cluster.migrate(2).unwrap();
    cluster.sync();
    cluster.open_window().unwrap();
    cluster.complete().unwrap();
    cluster.observe(ObservedState::Running).unwrap();
    cluster.drain(3, false).unwrap();
    let id = IdentityId::from_bytes([1; 16]);
    let identity = AccessCommand::CreateIdentity {
        id,
        name: "ci".into(),
        credential: Credential::ClientName("ci".into()),
        grants: Vec::new(),
        valid_s: 3600,
    };
    cluster.apply(Command::Access(identity)).unwrap();
    let future = after(&cluster, 0);
    trigger(&mut cluster, future);
    let queued = cluster.state().unfinished_jobs().next().unwrap().clone();
    assert!(cluster.state().backup_problems(real)[0].is_overdue);
    let has_future =
        |cluster: &Cluster| format!("{:?}", restored(cluster.state())).contains("7777777000");
    assert!(has_future(&cluster));
    let expiry = |cluster: &Cluster| cluster.state().object::<Identity>(id).unwrap().expires;
    let left_ms = expiry(&cluster).as_millis() - cluster.state().now().as_millis();

    let mut late = cluster.clone();
    for number in [5, 4] {
        late.workload.apply_after(HOUR, LEAD).unwrap();
        late.join(number, |_| {});
    }
    assert!(set_back(&mut late, 2, real, real));
    assert!(expiry(&late) < real, "an expired identity is valid again");
    let created = |number| late.state().node(node(number)).unwrap().meta.created;
    assert!(created(5) < created(4));

    assert!(set_back(&mut cluster, 2, real, real));
    let state = cluster.state();
    assert_eq!(invariants::check(state), []);
    assert!(!has_future(&cluster), "{state:?}");
    assert!(state.backup_problems(real).is_empty());
    assert_eq!(expiry(&cluster).as_millis(), real.as_millis() + left_ms);
    assert_eq!(
        state.object::<BackupSchedule>(SCHEDULE).unwrap().last_due,
        real
    );
    assert_eq!(
        state.object_named::<Job>(&queued.meta.name).unwrap().id,
        queued.id
    );
    cluster.cancel(queued.id).unwrap();
    trigger(&mut cluster, future);
    assert_eq!(cluster.state().unfinished_jobs().count(), 1);
}
