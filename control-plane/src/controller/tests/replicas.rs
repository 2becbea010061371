//! The replica planner, with the controller's timers. Every proposal must be accepted.

use std::time::Duration;

use godwit_proto::cluster::{
    AbortCause, Command, FailoverPolicy, FeatureLevel, ObservedState, ReplicaChange,
    ResourceCommand, VolumeContent, WriterReport,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::TimeoutAction;

use crate::controller::{Controller, Tick, desired};
use crate::lease::ClockBound;
use crate::plan::MAX_COPIES_PER_NODE;
use crate::scheduler::Space;
use crate::state::tests::replicated::{Cluster, VM, node, pool, usage, volume};
use crate::state::tests::{assert_refused, commands};

const DAY: u64 = 86_400;

struct Leader {
    controller: Controller,
    now: Duration,
}

impl Leader {
    fn of(cluster: &Cluster) -> Self {
        let now = Duration::ZERO;
        Self {
            controller: Controller::elected(now, ClockBound::DEFAULT, cluster.state()),
            now,
        }
    }

    /// Plans after `seconds` until there is nothing to propose. Leases do not expire.
    fn run(&mut self, cluster: &mut Cluster, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        for _ in 0..10 {
            let (now, state, commands) = (self.now, cluster.state(), Vec::new());
            let mut tick = Tick {
                now,
                state,
                commands,
            };
            // A proposal without an effect is repeated immediately, so that it shows as a loop.
            self.controller.in_flight.settle(Duration::MAX, state);
            self.controller.end_migrations(&mut tick);
            self.controller.repair(&mut tick);
            self.controller.drain(&mut tick);
            let commands = tick.commands;
            if commands.is_empty() {
                return;
            }
            for command in commands {
                cluster.apply(command).unwrap();
            }
            cluster.confirm();
        }
        panic!("the controller loops");
    }

    fn settle(&mut self, cluster: &mut Cluster) {
        for _ in 0..4 {
            cluster.sync();
            self.run(cluster, 0);
        }
    }
}

/// The free bytes of each node. Volume 1 has 10 bytes on node 1.
fn space(cluster: &Cluster, free: &[u64]) -> Space {
    let mut space = Space::at(cluster.state().revision());
    for (number, &free_bytes) in (1..).zip(free) {
        let volumes = [(volume(1), if number == 1 { 10 } else { 0 })];
        space.add(node(number), &usage(free_bytes, volumes.into_iter()));
    }
    space
}

#[test]
fn replicas_go_to_a_suitable_node_in_another_failure_domain() {
    let mut cluster = Cluster::new(7);
    for number in [1, 2] {
        cluster.join(number, |report| report.failure_domain = "rack".into());
    }
    cluster.cordon(3);
    cluster.join(4, |report| report.pools.clear());
    cluster.join(5, |report| report.networks.clear());
    cluster.create_plain(1, 1, 1).unwrap();
    cluster.create_plain(2, 1, 1).unwrap();
    cluster.create_vm(&[1, 2]);
    let mut leader = Leader::of(&cluster);
    leader
        .controller
        .set_space(Some(space(&cluster, &[99, 99, 99, 99, 99, 10, 11])));
    leader.settle(&mut cluster);
    assert_eq!([cluster.layout(1), cluster.layout(2)], ["1* 7", "1* 7"]);
}

#[test]
fn volumes_that_were_replicated_separately_join_the_same_nodes() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2]);
    cluster.create_volume(2, &[3, 2]);
    cluster.create_vm(&[1, 2]);
    Leader::of(&cluster).settle(&mut cluster);
    assert_eq!([cluster.layout(1), cluster.layout(2)], ["1 2*", "1 2*"]);
}

#[test]
fn an_absent_replica_is_replaced_after_the_timeout_or_after_a_day_of_maintenance() {
    for (is_cordoned, wait) in [(false, 600), (true, DAY)] {
        let mut cluster = Cluster::running(3);
        if is_cordoned {
            cluster.cordon(2);
        }
        cluster.lapse(2).unwrap();
        cluster.drop_replica(1, 2).unwrap();
        let mut leader = Leader::of(&cluster);
        leader.run(&mut cluster, 0);
        leader.run(&mut cluster, wait - 1);
        assert_eq!(cluster.layout(1), "1* 2?");
        assert_eq!(
            leader.controller.repairs.wake_at,
            Some(Duration::from_secs(wait))
        );
        leader.run(&mut cluster, 1);
        assert_eq!(cluster.layout(1), "1* 2? 3?");
        let mut returned = cluster.clone();
        leader.settle(&mut cluster);
        assert_eq!(cluster.layout(1), "1* 3");
        returned.grant(2).unwrap();
        returned.admit(1, 2).unwrap();
        leader.run(&mut returned, 0);
        assert_eq!(returned.layout(1), "1* 2", "the copy is canceled");
    }
}

#[test]
fn one_failing_replica_moves_all_volumes_of_its_vm() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2]);
    cluster.create_volume(2, &[1, 2]);
    cluster.create_vm(&[1, 2]);
    cluster.damage(2, 2, false).unwrap();
    let mut leader = Leader::of(&cluster);
    leader.run(&mut cluster, 0);
    leader.run(&mut cluster, 600);
    cluster.admit(2, 3).unwrap();
    leader.run(&mut cluster, 0);
    leader.settle(&mut cluster);
    assert_eq!([cluster.layout(1), cluster.layout(2)], ["1* 3", "1* 3"]);
}

#[test]
fn two_hosts_recreate_lost_files_once_the_new_primary_works() {
    let mut cluster = Cluster::new(2);
    cluster.create_volume(1, &[1, 2]);
    cluster.damage(1, 1, true).unwrap();
    let mut leader = Leader::of(&cluster);
    leader.run(&mut cluster, 0);
    assert_eq!((cluster.layout(1), cluster.id(1, 1)), ("1? 2*".into(), 1));
    leader.settle(&mut cluster);
    assert_eq!((cluster.layout(1), cluster.id(1, 1)), ("1 2*".into(), 3));
    cluster.damage(1, 1, true).unwrap();
    leader.settle(&mut cluster);
    assert_eq!(cluster.id(1, 1), 3, "repeated losses back off");
    leader.run(&mut cluster, 1);
    assert_eq!(cluster.id(1, 1), 4);
}

#[test]
fn repairs_take_turns() {
    let mut cluster = Cluster::new(3);
    (1..=5).for_each(|number| cluster.create_volume(number, &[1, 2]));
    cluster.remove(2, false).unwrap();
    let count = |cluster: &Cluster, layout| {
        (1..=5)
            .filter(|number| cluster.layout(*number) == layout)
            .count()
    };
    let mut leader = Leader::of(&cluster);
    leader.run(&mut cluster, 0);
    assert_eq!(count(&cluster, "1* 3?"), MAX_COPIES_PER_NODE);
    leader.settle(&mut cluster);
    assert_eq!(count(&cluster, "1* 3"), 5);
}

#[test]
fn a_retiring_replica_is_removed_when_the_node_of_its_replacement_returns() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::Add(node(3))).unwrap();
    cluster.sync();
    cluster.lapse(3).unwrap();
    cluster.change(1, ReplicaChange::Retire(2)).unwrap();
    let mut leader = Leader::of(&cluster);
    leader.run(&mut cluster, 0);
    cluster.grant(3).unwrap();
    assert_eq!(cluster.layout(1), "1* 2 3");
    leader.run(&mut cluster, 0);
    assert_eq!(cluster.layout(1), "1* 3");
}

#[test]
fn scrubs_start_after_the_interval_one_at_a_time() {
    let mut cluster = Cluster::running(3);
    cluster.create_volume(2, &[2, 3]);
    let requested = |cluster: &Cluster| [1, 2].map(|number| cluster.of(number).scrub.is_requested);
    let mut leader = Leader::of(&cluster);
    leader.run(&mut cluster, 0);
    leader.run(&mut cluster, 7 * DAY - 1);
    assert_eq!(requested(&cluster), [false, false]);
    leader.run(&mut cluster, 1);
    assert_eq!(requested(&cluster), [true, false]);
    cluster.scrubbed(1, 0);
    leader.run(&mut cluster, 0);
    assert_eq!(requested(&cluster), [false, true]);
}

#[test]
fn single_replicas_get_their_first_scrubs_with_pauses_from_level_4_on() {
    const HOUR: u64 = 3600;
    let mut released = Cluster::at_level(3, FeatureLevel::COMMITTED);
    released.create_volume(1, &[1]);
    released.change(1, ReplicaChange::Scrub).unwrap_err();
    let mut leader = Leader::of(&released);
    (0..3).for_each(|_| leader.run(&mut released, 7 * DAY));
    assert!(released.of(1).is_plain());

    let mut cluster = Cluster::new(3);
    for number in 1..=3 {
        let create = ResourceCommand::CreateVolume {
            id: volume(number),
            name: format!("v{number}"),
            pool: pool(1),
            node: Some(node(1)),
            size_bytes: 1 << 30,
            content: Some(VolumeContent {
                is_blank: number == 3,
            }),
            replicas: 1,
            image: None,
        };
        cluster.apply(Command::Resource(create)).unwrap();
    }
    let mut leader = Leader::of(&cluster);
    let mut after = |cluster: &mut Cluster, seconds| {
        leader.run(cluster, 0);
        leader.run(cluster, seconds);
        [1, 2, 3].map(|number| cluster.of(number).scrub.is_requested)
    };
    assert_eq!(after(&mut cluster, 7 * DAY), [false; 3]);
    for number in [1, 2] {
        assert_eq!(after(&mut cluster, HOUR - 1), [false; 3]);
        for seconds in [1, DAY] {
            assert_eq!(
                after(&mut cluster, seconds),
                [number == 1, number == 2, false]
            );
            cluster.sync();
        }
        cluster.end_scrub(number, None);
    }
    assert_eq!(after(&mut cluster, DAY), [false; 3]);
    assert_eq!(after(&mut cluster, 5 * DAY), [true, false, false]);
}

#[test]
fn a_scrub_that_cannot_begin_does_not_block_its_node() {
    let mut cluster = Cluster::running(3);
    cluster.create_volume(2, &[1]);
    cluster.change(2, ReplicaChange::Scrub).unwrap();
    let mut leader = Leader::of(&cluster);
    leader.run(&mut cluster, 0);
    leader.run(&mut cluster, 7 * DAY);
    assert!(cluster.of(1).scrub.is_requested);
}

#[test]
fn a_canceled_scrub_starts_again_only_after_the_interval() {
    let mut cluster = Cluster::running(3);
    let mut leader = Leader::of(&cluster);
    for _ in 0..2 {
        leader.run(&mut cluster, 0);
        leader.run(&mut cluster, 6 * DAY);
        assert!(!cluster.of(1).scrub.is_requested);
        leader.run(&mut cluster, DAY);
        cluster.change(1, ReplicaChange::CancelScrub).unwrap();
    }
}

#[test]
fn a_conflict_survives_a_cancellation_without_another_report() {
    for is_late in [false, true] {
        let mut cluster = Cluster::running(3);
        let conflict = || WriterReport::Conflict {
            count: 0,
            bytes: 4096,
        };
        cluster.change(1, ReplicaChange::Scrub).unwrap();
        if !is_late {
            cluster.report(1, conflict()).unwrap();
            assert!(!cluster.of(1).has_dispute(), "repairs continue");
        }
        cluster.change(1, ReplicaChange::CancelScrub).unwrap();
        if is_late {
            cluster.report(1, conflict()).unwrap();
        }
        let scrub = cluster.of(1).scrub;
        assert!(cluster.of(1).has_dispute() && scrub.canceled.is_some());
        assert_eq!((scrub.conflict_bytes, scrub.found_bytes), (4096, None));
        assert!(cluster.report(1, conflict()).is_err());
    }
}

#[test]
fn the_scrub_of_a_verified_migration_cannot_be_canceled() {
    let mut cluster = Cluster::running(3);
    cluster.terms.verify = true;
    cluster.migrate(2).unwrap();
    let canceled = cluster.change(1, ReplicaChange::CancelScrub);
    assert_refused(canceled, "verified for a migration");
    assert!(cluster.open_window().is_err());
}

#[test]
fn a_migration_that_copies_disks_is_aborted_at_its_timeout() {
    let pause = Some(TimeoutAction::Pause);
    for (timeout_ms, action, wait) in [
        (None, None, DAY),
        (Some(5000), None, 5),
        (Some(5000), pause, DAY),
    ] {
        let mut cluster = Cluster::running(3);
        cluster.terms.timeout_ms = timeout_ms;
        cluster.terms.timeout_action = action;
        cluster.migrate(3).unwrap();
        let mut leader = Leader::of(&cluster);
        leader.run(&mut cluster, 0);
        leader.run(&mut cluster, wait - 1);
        assert!(cluster.is_migrating());
        leader.run(&mut cluster, 1);
        assert!(!cluster.is_migrating());
        assert_eq!(cluster.layout(1), "1* 2");
    }
}

#[test]
fn the_disks_of_a_migration_share_its_bandwidth_limit() {
    let mut cluster = Cluster::new(3);
    cluster.create_volume(1, &[1, 2]);
    cluster.create_volume(2, &[1, 2]);
    cluster.create_vm(&[1, 2]);
    cluster.start(1).unwrap();
    cluster.sync();
    cluster.terms.bandwidth_cap = Some(2 << 20);
    cluster.migrate(3).unwrap();
    let rate = |cluster: &Cluster| desired(cluster.state(), node(1)).volumes[1].resync_rate;
    assert_eq!(rate(&cluster), Some(1 << 20));
    cluster.admit(1, cluster.id(1, 3)).unwrap();
    assert_eq!(rate(&cluster), Some(2 << 20));
}

#[test]
fn a_migration_to_an_in_sync_replica_needs_no_space() {
    let cluster = Cluster::running(3);
    let full = space(&cluster, &[0, 0, 0]);
    let to_copy = [2, 3].map(|to| full.bytes_to_copy(cluster.state(), cluster.vm(), node(to)));
    assert_eq!(to_copy, [0, 10]);
    full.check(cluster.state(), cluster.vm(), node(2)).unwrap();
    full.check(cluster.state(), cluster.vm(), node(3))
        .unwrap_err();
}

#[test]
fn a_drain_moves_replicas_only_on_request() {
    for (move_replicas, layouts) in [(false, ["1 2*", "1*"]), (true, ["2* 3", "3*"])] {
        let mut cluster = Cluster::running(3);
        cluster.create_volume(2, &[1]);
        cluster.drain(1, move_replicas).unwrap();
        let mut leader = Leader::of(&cluster);
        leader.run(&mut cluster, 0);
        cluster.open_window().unwrap();
        cluster.complete().unwrap();
        assert_eq!(cluster.state().drain_of(node(1)).is_some(), move_replicas);
        leader.settle(&mut cluster);
        assert_eq!([cluster.layout(1), cluster.layout(2)], layouts);
        assert_eq!(cluster.state().drain_of(node(1)), None);
    }
}

#[test]
fn a_drain_waits_for_space_only_while_a_target_shares_blocks() {
    for error in [None, Some("bad disk".to_owned())] {
        let mut cluster = crate::state::tests::seeds::with_arrived_sibling();
        let mut leader = Leader::of(&cluster);
        let mut blockers = |cluster: &mut Cluster| {
            leader.controller.set_space(Some(space(cluster, &[0; 3])));
            leader.run(cluster, 10);
            cluster.state().drain_of(node(1)).unwrap().blockers.len()
        };
        assert_eq!(blockers(&mut cluster), 0);
        // The work is in the log, so it outlasts a daemon.
        let state = crate::state::tests::restored(cluster.state());
        assert_eq!(state.pending_sharing().count(), 1);
        let mut progress = state
            .open_records()
            .filter_map(|record| state.progress(record));
        assert!(progress.any(|one| one.waits_for.concat().contains("n2 may have more space")));

        let is_retried = error.is_some();
        cluster
            .change(2, ReplicaChange::Shared(cluster.id(2, 2), error))
            .unwrap();
        assert_eq!(blockers(&mut cluster), 1);
        assert_eq!(
            cluster.state().pending_sharing().count(),
            usize::from(is_retried)
        );
    }
}

#[test]
fn a_migration_that_ran_out_of_space_blocks_a_drain_only_after_its_retries() {
    let mut cluster = Cluster::new(2);
    cluster.create_volume(1, &[1]);
    cluster.create_vm(&[1]);
    let mut leader = Leader::of(&cluster);
    cluster.drain(1, false).unwrap();
    for blockers in [0, 0, 1] {
        let plenty = space(&cluster, &[1 << 40; 2]);
        leader.controller.set_space(Some(plenty));
        leader.run(&mut cluster, 60);
        let running = cluster
            .state()
            .migrations()
            .find(|one| !one.phase.is_finished());
        let error = CodedError::new(ErrorCode::Unschedulable, "no space");
        let abort = commands::abort(running.unwrap().id, AbortCause::NotOpened, error);
        cluster.apply(abort).unwrap();
        leader.run(&mut cluster, 1);
        let drain = cluster.state().drain_of(node(1)).unwrap();
        assert_eq!(drain.blockers.len(), blockers);
    }
}

#[test]
fn a_blocked_drain_gives_the_reason_and_rarely_measures_space() {
    let mut cluster = Cluster::running(3);
    cluster.cordon(3);
    cluster.drain(2, true).unwrap();
    let mut leader = Leader::of(&cluster);
    let mut expect =
        |cluster: &mut Cluster, seconds, free: Option<u64>, reason: &str, awaits_space| {
            leader
                .controller
                .set_space(free.map(|free| space(cluster, &[free; 3])));
            leader.run(cluster, seconds);
            let drain = cluster.state().drain_of(node(2)).unwrap();
            let blockers = format!("{:?}", drain.volume_blockers);
            assert!(blockers.contains(reason), "{reason}: {blockers}");
            assert_eq!(leader.controller.awaits_space(), awaits_space, "{reason}");
        };
    expect(&mut cluster, 0, None, "cordoned", false);
    cluster.uncordon(3).unwrap();
    expect(&mut cluster, 5, None, "cordoned", true);
    expect(&mut cluster, 0, Some(0), "insufficient free space", false);
    expect(&mut cluster, 29, None, "insufficient free space", false);
    expect(&mut cluster, 1, None, "insufficient free space", true);
    expect(&mut cluster, 0, Some(99), "[]", false);
    cluster.damage(1, 3, false).unwrap();
    expect(&mut cluster, 5, None, "bad disk", false);
    assert_eq!(cluster.layout(1), "1* 2 3?");
}

#[test]
fn the_death_of_a_source_neither_splits_the_volumes_of_a_vm_nor_deletes_their_copies() {
    let mut cluster = Cluster::new(2);
    cluster.failover = FailoverPolicy::Never;
    cluster.create_volume(1, &[1]);
    cluster.create_volume(2, &[1]);
    cluster.create_vm(&[1, 2]);
    cluster.migrate(2).unwrap();
    cluster.report(1, WriterReport::Opened(1)).unwrap();
    cluster.admit(1, 2).unwrap();
    cluster.abort(AbortCause::NotOpened).unwrap();
    cluster.lapse(1).unwrap();
    let mut leader = Leader::of(&cluster);
    leader.settle(&mut cluster);
    assert_eq!([cluster.layout(1), cluster.layout(2)], ["1* 2", "1*"]);
    cluster.grant(1).unwrap();
    leader.settle(&mut cluster);
    assert_eq!([cluster.layout(1), cluster.layout(2)], ["1*", "1*"]);
}

#[test]
fn a_replica_that_cannot_be_copied_is_removed_when_one_is_enough() {
    let mut cluster = Cluster::new(2);
    cluster.create_plain(1, 1, 2).unwrap();
    let mut leader = Leader::of(&cluster);
    leader.run(&mut cluster, 0);
    cluster.damage(1, 1, false).unwrap();
    assert_eq!(cluster.layout(1), "1* 2?");
    cluster.change(1, ReplicaChange::SetWanted(1)).unwrap();
    leader.run(&mut cluster, 0);
    assert_eq!(cluster.layout(1), "1*");
}

#[test]
fn a_pool_change_is_canceled_if_its_primary_is_unusable_but_not_if_it_was_deleted() {
    for (is_lost, layout) in [(false, "1*"), (true, "1* 1?")] {
        let mut cluster = Cluster::new(1);
        cluster.create_volume(1, &[1]);
        cluster.change(1, ReplicaChange::MovePool(pool(2))).unwrap();
        cluster.damage(1, 1, is_lost).unwrap();
        Leader::of(&cluster).run(&mut cluster, 0);
        assert_eq!(
            (cluster.layout(1), cluster.of(1).is_moving()),
            (layout.into(), is_lost)
        );
    }
}

#[test]
fn a_drain_names_the_replica_that_prevents_a_migration() {
    let mut cluster = Cluster::running(2);
    cluster.damage(1, 2, false).unwrap();
    cluster.drain(1, false).unwrap();
    Leader::of(&cluster).run(&mut cluster, 0);
    let blockers = &cluster.state().drain_of(node(1)).unwrap().blockers;
    assert!(blockers[0].error.message.contains("bad disk"));
}

#[test]
fn a_post_copy_migration_ends_without_its_lost_source_unless_its_vm_may_wait() {
    for failover in [
        FailoverPolicy::Never,
        FailoverPolicy::Restart { priority: 1 },
    ] {
        let mut cluster = Cluster {
            failover,
            ..Cluster::new(2)
        };
        cluster.create_volume(1, &[1, 2]);
        cluster.create_vm(&[1]);
        cluster.start(1).unwrap();
        cluster.migrate(2).unwrap();
        cluster.open_window().unwrap();
        let found = cluster.state().migration_of(cluster.vm()).unwrap();
        let complete = commands::complete(found.id, found.successor);
        cluster.apply(complete).unwrap();
        cluster.lapse(1).unwrap();
        let mut leader = Leader::of(&cluster);
        let mut follows = |cluster: &mut Cluster| {
            [0, 300].map(|seconds| {
                leader.run(cluster, seconds);
                cluster.state().follows(VM).is_some()
            })
        };
        let may_wait = failover == FailoverPolicy::Never;
        assert_eq!(follows(&mut cluster), [true, may_wait]);
        cluster.observe(ObservedState::Stopped).unwrap();
        assert_eq!(follows(&mut cluster), [may_wait, false]);
    }
}

#[test]
fn a_plain_volume_gets_metadata_after_the_digest_delay() {
    for level in [FeatureLevel::OPERATIONS, FeatureLevel::HEALTH] {
        let mut cluster = Cluster::at_level(3, level);
        cluster.create_volume(1, &[1]);
        let mut leader = Leader::of(&cluster);
        leader.run(&mut cluster, 0);
        leader.run(&mut cluster, 119);
        assert!(cluster.of(1).is_plain());
        leader.run(&mut cluster, 1);
        assert_eq!(cluster.of(1).is_plain(), level < FeatureLevel::HEALTH);
    }
}

#[test]
fn a_copy_that_has_yielded_is_removed_and_needs_more_space_next_time() {
    let mut cluster = Cluster::running(3);
    cluster.change(1, ReplicaChange::Add(node(3))).unwrap();
    let give_up = |cluster: &mut Cluster, on| {
        cluster.change(1, ReplicaChange::Yield(cluster.id(1, on), 1 << 20))
    };
    give_up(&mut cluster, 2).unwrap_err();
    give_up(&mut cluster, 3).unwrap();
    assert_eq!(
        (&*cluster.layout(1), cluster.of(1).copy_bytes),
        ("1* 2", 2 << 20)
    );
}
