//! The fields that replace text from feature level 4 on. Most tests also run at level 3, to show the difference.

use std::time::Duration;

use godwit_proto::api::StallReason;
use godwit_proto::cluster::{
    BackupCommand, Command, CordonCause, FeatureLevel, Forced, GuestCommand, GuestFact, GuestNote,
    GuestPreferences, GuestReport, Labels, NodeCommand, Object, ObservedState, OwnCordon, limits,
};
use godwit_proto::id::OperationId;

use super::commands::stop_within;
use super::replicated::{Cluster, VM, node};
use super::{commands, restored, tasks};
use crate::feature_level::requirement;
use crate::scheduler::Space;
use crate::{grace, plan, stall};

const LEVELS: [FeatureLevel; 2] = [FeatureLevel::COMMITTED, FeatureLevel::OPERATIONS];
const WITH_GRACE: &str = "root, grace period 300 s";

fn running(level: FeatureLevel) -> Cluster {
    Cluster::running_at(3, level)
}

fn apply_as(cluster: &mut Cluster, actor: &str, command: Command) {
    assert_eq!(requirement(cluster.state(), &command), None);
    let mut entry = commands::entry(cluster.state().now(), command);
    entry.header.actor = actor.into();
    cluster.workload.state.try_apply(&entry).unwrap();
}

fn cause(cluster: &Cluster, number: u8) -> Option<CordonCause> {
    cluster.state().node(node(number))?.cordon_cause()
}

fn report(cluster: &Cluster, state: ObservedState, note: GuestNote) -> Command {
    let (node, epoch) = cluster.vm().ownership.runners().next().unwrap();
    let generation = cluster.vm().meta.generation;
    Command::Guest(GuestCommand::Report(GuestReport {
        guest: VM,
        node,
        epoch,
        state,
        generation,
        note: Some(note),
    }))
}

/// The report of a stall, as a node sends it at `level`.
fn stalled(level: FeatureLevel) -> Command {
    let cluster = running(level);
    let note = stall::began(cluster.state(), "web", StallReason::NoSpace, "pool p1");
    report(&cluster, ObservedState::Paused, note)
}

/// The grace period in seconds, and whether the VM is stalled, after a restart from a snapshot.
fn status(cluster: &Cluster) -> (u64, bool) {
    let state = restored(cluster.state());
    let stall = state.stalls()(state.guest(VM).unwrap());
    (grace::of_stop(&state, VM).as_secs(), stall.is_some())
}

fn roll_over(cluster: &mut Cluster) {
    for _ in 0..limits::MAX_EVENTS {
        cluster
            .workload
            .apply(commands::cordon(node(1), ""))
            .unwrap();
    }
}

/// A cluster in which all text has been used that means something below level 4.
fn with_text(level: FeatureLevel) -> Cluster {
    let mut cluster = running(level);
    apply_as(&mut cluster, "node n1", stalled(FeatureLevel::COMMITTED));
    apply_as(&mut cluster, WITH_GRACE, commands::stop(VM));
    cluster.apply(commands::cordon(node(2), "drained")).unwrap();
    cluster
        .apply(commands::cordon(node(3), "host shutdown"))
        .unwrap();
    cluster
}

#[test]
fn text_that_looks_like_state_has_no_effect_from_level_4() {
    let found = LEVELS.map(with_text).map(|cluster| {
        (
            status(&cluster),
            cluster.state().is_drained(node(2)),
            cause(&cluster, 3),
        )
    });
    assert_eq!(
        found,
        [
            ((300, true), true, Some(CordonCause::HostShutdown)),
            ((30, false), false, Some(CordonCause::Requested))
        ]
    );
}

#[test]
fn text_is_converted_when_the_level_rises() {
    let mut cluster = with_text(FeatureLevel::COMMITTED);
    let mut released = cluster.clone();
    roll_over(&mut released);
    assert_eq!(status(&released), (30, false));

    cluster.raise_level(FeatureLevel::OPERATIONS);
    roll_over(&mut cluster);
    assert_eq!(status(&cluster), (300, true));
    assert!(cluster.state().is_drained(node(2)));
    assert_eq!(cause(&cluster, 3), Some(CordonCause::HostShutdown));
}

#[test]
fn a_grace_period_and_a_stall_outlast_the_event_history_but_not_the_process() {
    let [released, mut cluster] = LEVELS.map(running);
    assert!(cluster.apply(stop_within(VM, 86_401)).is_err());
    for command in [stalled(FeatureLevel::OPERATIONS), stop_within(VM, 300)] {
        assert!(requirement(released.state(), &command).is_some());
        cluster.apply(command).unwrap();
    }
    roll_over(&mut cluster);
    assert_eq!(status(&cluster), (300, true));

    let mut resumed = cluster.clone();
    let note = stall::ended(cluster.state(), "web");
    resumed
        .apply(report(&cluster, ObservedState::Running, note))
        .unwrap();
    assert_eq!(status(&resumed), (300, false));

    let note = GuestNote {
        message: String::new(),
        fact: Some(GuestFact::ForcedOff(Forced::OnRequest)),
    };
    cluster
        .apply(report(&cluster, ObservedState::Stopped, note))
        .unwrap();
    assert_eq!(status(&cluster), (30, false));
    assert_eq!(cluster.vm().observed.forced, Some(Forced::OnRequest));
    cluster.uncordon(1).unwrap();
    cluster.start(1).unwrap();
    assert_eq!(cluster.vm().observed.forced, None);
}

#[test]
fn a_host_shutdown_does_not_replace_another_cordon() {
    let mut cluster = Cluster::new(3);
    cluster.cordon(1);
    cluster.drain(2, false).unwrap();
    let causes = [1, 2, 3].map(|number| {
        let command = NodeCommand::OwnCordon {
            node: node(number),
            change: Box::new(OwnCordon::HostShutdown),
        };
        assert_eq!(cluster.apply(Command::Node(command)).is_ok(), number == 3);
        cause(&cluster, number).unwrap()
    });
    assert_eq!(
        causes,
        [
            CordonCause::Requested,
            CordonCause::Drained,
            CordonCause::HostShutdown
        ]
    );
}

#[test]
fn labels_set_preferences_and_come_back_as_they_were_written() {
    let expected = GuestPreferences {
        stop_grace: Some(Duration::from_secs(5)),
        no_backup: true,
        ssh_user: Some("ann".into()),
    };
    for level in LEVELS {
        for (seconds, skip, kept) in [("5", "true", 0), ("05", "", 2)] {
            let mut cluster = running(level);
            let labels: Labels = [
                ("stop-grace", seconds),
                ("no-backup", skip),
                ("ssh-user", "ann"),
            ]
            .into_iter()
            .collect();
            let set = commands::set_policy(VM, labels.clone(), cluster.failover);
            cluster.apply(set).unwrap();
            let vm = cluster.vm();
            assert_eq!((&vm.preferences, vm.meta.labels.len()), (&expected, kept));
            assert_eq!(*vm.labels(), labels);
            assert_eq!(restored(cluster.state()).guest(VM), Some(vm));
            let has_field = vm.stored(level).preferences != GuestPreferences::default();
            assert_eq!(has_field, cluster.state().has_level_4());
        }
    }
}

#[test]
fn an_urgent_drain_waits_for_neither_a_snapshot_nor_a_rollback() {
    let begin = |cluster: &mut Cluster, task| {
        let job = cluster.queue(task).unwrap();
        cluster
            .backup(BackupCommand::BeginJob(job, node(1)))
            .unwrap();
        job
    };
    let migrations = |cluster: &Cluster| {
        [false, true].map(|urgent| {
            let mut cluster = cluster.clone();
            let operation = OperationId::from_bytes(cluster.new_id());
            let mut plan = commands::drain_plan(node(1), operation, [(VM, node(2))]);
            plan.terms.urgent = urgent;
            cluster.drain(1, false).unwrap();
            let (state, space) = (cluster.state(), Space::default());
            let round = plan::drain_round(state, &space, node(1), Some(&plan), &[].into());
            round.plan.steps.len()
        })
    };
    let mut cluster = Cluster::unreplicated();
    let job = begin(&mut cluster, tasks::snapshot(VM, "before", false));
    assert_eq!(migrations(&cluster), [0, 1]);

    cluster
        .apply(commands::finish_job(job, vec![1 << 30]))
        .unwrap();
    let snapshot = cluster.state().snapshots_of(VM).next().unwrap().id;
    begin(&mut cluster, tasks::rollback(VM, snapshot, true));
    assert_eq!(migrations(&cluster), [0, 1]);
}
