//! Drains that shut down the VMs which cannot migrate.

use godwit_proto::api::ProblemKind;
use godwit_proto::cluster::GuestControl;

use super::*;
use crate::state::tests::replicated::{Cluster, VM, node};
use crate::{grace, invariants};

fn drain(stop_blocked_s: Option<u32>) -> Command {
    Command::Node(NodeCommand::Drain {
        node: node(1),
        operation: OPERATION,
        plan: None,
        use_reserve: false,
        stopped_vms: true,
        move_replicas: false,
        stop_blocked_s,
    })
}

/// A drain without the option, whose VM has a target only with several `nodes`.
fn draining(nodes: u8, runs: bool) -> World {
    let mut cluster = Cluster::new(nodes);
    cluster.failover = FailoverPolicy::Never;
    cluster.create_volume(1, &[1]);
    cluster.create_vm(&[1]);
    if runs {
        cluster.start(1).unwrap();
        cluster.sync();
    }
    cluster.apply(drain(None)).unwrap();
    World::of(cluster.workload)
}

fn should_run(world: &World) -> bool {
    assert_eq!(invariants::check(&world.workload.state), []);
    world.guest(VM).intent == RunIntent::Running
}

#[test]
fn a_blocked_vm_is_off_from_the_operators_request_until_the_uncordon() {
    for (runs, user_stops, is_slow) in [
        (true, false, false),
        (true, true, false),
        (true, false, true),
        (false, false, false),
    ] {
        let mut world = draining(1, runs);
        world.pass(15, &[]);
        assert_eq!(should_run(&world), runs);
        world.apply(drain(Some(7)));
        world.pass(5, &[]);
        assert_eq!(should_run(&world), runs);
        world.pass(7, &[]);
        assert!(!should_run(&world));
        if user_stops {
            world.apply(commands::stop_within(VM, 300));
        }
        if runs && !is_slow {
            assert_eq!(grace::of_stop(&world.workload.state, VM), s(7));
            world.workload.report(VM, ObservedState::Stopped).unwrap();
        }
        assert_eq!(world.workload.state.drain_of(node(1)).is_some(), is_slow);
        assert!(world.workload.apply(commands::start(VM, node(1))).is_err());
        world.apply(commands::uncordon(node(1)));
        if is_slow {
            assert_eq!(grace::of_stop(&world.workload.state, VM), s(7));
            world.workload.report(VM, ObservedState::Stopped).unwrap();
        }
        world.pass(15, &[]);
        let restarts = runs && !user_stops;
        assert_eq!(should_run(&world), restarts);
        assert_eq!(
            world.workload.state.guests_on(node(1)).count(),
            usize::from(restarts)
        );
    }
}

#[test]
fn a_vm_with_a_target_is_shut_down_only_after_three_failed_migrations() {
    let (mut world, mut failures) = (draining(2, true), 0);
    world.apply(drain(Some(7)));
    for _ in 0..30 {
        world.pass(1, &[]);
        assert_eq!(should_run(&world), failures < 3);
        if let Owner::Moving(handoff) = world.guest(VM).ownership.owner {
            failures += 1;
            let text = "it did not converge";
            world.abort(handoff.migration, ErrorCode::TimedOut, text);
        }
    }
    assert_eq!(failures, 3);
}

#[test]
fn no_vm_is_parked_without_the_option_or_on_a_lost_node() {
    for (option, is_lost) in [(None, false), (Some(7), true), (Some(7), false)] {
        let mut cluster = Cluster::running(3);
        cluster.apply(drain(option)).unwrap();
        if is_lost {
            cluster.lapse(1).unwrap();
        }
        assert_eq!(
            cluster.control(GuestControl::Park(node(1))).is_ok(),
            option.is_some() && !is_lost
        );
    }
}

/// A VM with failover that the drain is shutting down.
fn parked() -> Cluster {
    let mut cluster = Cluster::running(3);
    cluster.apply(drain(Some(7))).unwrap();
    cluster.control(GuestControl::Park(node(1))).unwrap();
    cluster
}

#[test]
fn a_parked_vm_fails_over_if_its_node_is_lost_during_the_drain() {
    let mut cluster = parked();
    cluster.lapse(1).unwrap();
    cluster.fail_over(2).unwrap();
}

#[test]
fn a_parked_vm_is_reported_while_its_drained_node_is_lost() {
    let is_reported = |cluster: &Cluster| !cluster.problems(ProblemKind::VmDown).is_empty();
    let mut cluster = parked();
    cluster.observe(ObservedState::Stopped).unwrap();
    assert!(!is_reported(&cluster));
    cluster.lapse(1).unwrap();
    assert!(is_reported(&cluster));
}

#[test]
fn a_recovery_that_stops_all_vms_starts_no_parked_one() {
    let mut state = parked().workload.state;
    state.recover(&[node(1)].into(), true, state.now()).unwrap();
    assert_eq!(state.guest(VM).unwrap().intent, RunIntent::Stopped);
}

#[test]
fn a_blocked_vm_is_not_shut_down_during_its_snapshot() {
    for has_job in [false, true] {
        let mut cluster = Cluster::running(2);
        if has_job {
            cluster.begin_snapshot();
        }
        cluster.cordon(2);
        cluster.apply(drain(Some(7))).unwrap();
        let mut world = World::of(cluster.workload);
        world.pass(15, &[]);
        assert_eq!(should_run(&world), has_job);
    }
}
