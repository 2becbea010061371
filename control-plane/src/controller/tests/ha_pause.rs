//! The leader's side of an HA pause. The simulation checks it together with the nodes.

use godwit_proto::cluster::{HaPausePhase, HealthCommand};

use super::*;
use crate::state::tests::replicated::Cluster;

impl World {
    /// As [`World::pass`], with nodes that confirm each extension.
    fn pass_confirming(&mut self, seconds: u64, silent: &[NodeId]) {
        for _ in 0..seconds {
            self.pass(1, silent);
            let state = &self.workload.state;
            for lease in state.leases().filter(|lease| !silent.contains(&lease.node)) {
                let heartbeat = Heartbeat {
                    node: lease.node,
                    sequence: 1,
                    incarnation: lease.incarnation,
                    seen: state.revision(),
                    extended: state.ha_pause().and_then(|pause| pause.extension()),
                };
                self.controller.heard(self.now, &heartbeat, state);
            }
        }
    }

    fn phase(&self) -> Option<HaPausePhase> {
        self.workload.state.ha_pause().map(|pause| pause.phase)
    }

    /// HA is paused for five minutes, and then the node that is returned dies.
    fn paused() -> (Self, NodeId) {
        let mut world = Self::of(Cluster::running(3).workload);
        world.apply(Command::Health(HealthCommand::PauseHa(300)));
        world.pass_confirming(2, &[]);
        assert_eq!(world.phase(), Some(HaPausePhase::Active));
        let dead = world.owner(world.guests()[0]);
        world.pass_confirming(15, &[dead]);
        assert!(world.workload.state.is_silent(dead));
        (world, dead)
    }

    fn seconds_until_lost(&mut self, dead: NodeId) -> u64 {
        let start = self.now;
        while self.workload.state.holds_lease(dead) && self.now < start + s(1000) {
            self.pass_confirming(1, &[dead]);
        }
        (self.now - start).as_secs()
    }
}

#[test]
fn a_pause_takes_effect_only_when_no_lease_can_expire() {
    let mut world = World::new(3, 6);
    let dead = world.nodes()[2];
    world.apply(Command::Health(HealthCommand::PauseHa(300)));
    world.pass_confirming(8, &[dead]);
    assert_eq!(world.phase(), Some(HaPausePhase::Starting));
    world.pass_confirming(5, &[dead]);
    assert!(!world.workload.state.holds_lease(dead));
    assert_eq!(world.phase(), Some(HaPausePhase::Active));
}

#[test]
fn a_host_that_dies_during_a_pause_fails_over_at_its_end_even_after_leader_changes() {
    for elections in [0, 3] {
        let (mut world, dead) = World::paused();
        let start = world.now;
        for _ in 0..elections {
            world.pass_confirming(45, &[dead]);
            world.elect();
        }
        world.seconds_until_lost(dead);
        let seconds = (world.now - start).as_secs();
        assert!(
            (282..=286 + elections * 11).contains(&seconds),
            "{seconds} s"
        );
        world.pass_confirming(2, &[dead]);
        assert_eq!(
            (world.phase(), world.workload.state.guests_on(dead).count()),
            (None, 0)
        );
    }
}

#[test]
fn resuming_waits_for_a_silent_node_unless_it_is_forced() {
    for (force, expected) in [(false, 282..287), (true, 0..3)] {
        let (mut world, dead) = World::paused();
        world.apply(Command::Health(HealthCommand::ResumeHa { force }));
        assert!(expected.contains(&world.seconds_until_lost(dead)));
    }
    let (mut world, returned) = World::paused();
    world.apply(Command::Health(HealthCommand::ResumeHa { force: false }));
    world.pass_confirming(3, &[]);
    assert!(world.phase().is_none() && !world.workload.state.is_silent(returned));
    assert!((9..13).contains(&world.seconds_until_lost(returned)));
}

#[test]
fn force_does_not_apply_to_a_node_that_was_not_yet_silent() {
    let (mut world, dead) = World::paused();
    let cut_off = world.nodes()[2];
    world.pass_confirming(3, &[dead, cut_off]);
    world.apply(Command::Health(HealthCommand::ResumeHa { force: true }));
    world.pass_confirming(100, &[dead, cut_off]);
    let state = &world.workload.state;
    assert!(!state.holds_lease(dead) && state.is_silent(cut_off));
    world.elect();
    world.pass_confirming(2, &[dead, cut_off]);
    assert!(world.workload.state.is_silent(cut_off));
}

#[test]
fn a_shorter_request_does_not_shorten_a_pause_and_absurd_ones_are_rejected() {
    let (mut world, dead) = World::paused();
    for seconds in [0, 9, 4 * 3600 + 1, u32::MAX] {
        world
            .workload
            .apply(Command::Health(HealthCommand::PauseHa(seconds)))
            .unwrap_err();
    }
    world.apply(Command::Health(HealthCommand::PauseHa(10)));
    world.elect();
    assert!(world.seconds_until_lost(dead) >= 282);
}
