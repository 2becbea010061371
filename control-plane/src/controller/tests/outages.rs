//! Times without a quorum.

use super::*;
use crate::state::tests::replicated::{Cluster, VM};

impl World {
    /// The leader keeps running, but hears nothing.
    pub(super) fn without_quorum(&mut self, seconds: u64) -> Vec<Command> {
        let steps = (0..seconds * 2).flat_map(|_| {
            self.now += Duration::from_millis(500);
            self.tick()
        });
        steps.collect()
    }

    pub(super) fn elect(&mut self) {
        let node = self.nodes()[0];
        self.apply(Command::Cluster(ClusterCommand::Lead { node }));
        self.controller = Controller::elected(self.now, ClockBound::DEFAULT, &self.workload.state);
    }
}

#[test]
fn time_without_a_quorum_expires_no_lease() {
    for outage in 1..=120 {
        let mut world = World::new(3, 6);
        let late = world.nodes()[2];
        world.pass(2, &[]);
        assert_eq!(world.without_quorum(outage), [], "during {outage} s");
        // The ports of a switch do not return together.
        assert_eq!(world.pass(4, &[late]), [], "after {outage} s");
        assert_eq!(world.pass(15, &[]), [], "after {outage} s");
    }
}

#[test]
fn a_leader_that_was_frozen_expires_no_lease() {
    let mut world = World::new(3, 6);
    let others = &world.nodes()[1..];
    world.now += s(60);
    assert_eq!(world.pass(4, others), []);
}

#[test]
fn a_node_that_died_during_an_outage_is_lost_after_it() {
    let mut world = World::of(Cluster::running(3).workload);
    let dead = world.owner(VM);
    world.without_quorum(120);
    world.pass(22, &[dead]);
    assert!(!world.workload.state.holds_lease(dead));
    assert_eq!(world.workload.state.guests_on(dead).count(), 0);
}

#[test]
fn a_leader_that_is_elected_after_a_long_outage_gives_nodes_time_to_reconnect() {
    for (outage, is_lost) in [(3, true), (60, false)] {
        let mut world = World::new(3, 0);
        let late = world.nodes()[2];
        world.elect();
        world.controller.elected_after(s(outage));
        world.pass(15, &[late]);
        assert_eq!(!world.workload.state.holds_lease(late), is_lost);
    }
}

#[test]
fn a_dead_node_is_lost_although_the_quorum_comes_and_goes() {
    let mut world = World::new(3, 0);
    let dead = world.nodes()[2];
    for _ in 0..10 {
        world.without_quorum(8);
        world.pass(4, &[dead]);
    }
    let lost = world
        .nodes()
        .into_iter()
        .filter(|node| !world.workload.state.holds_lease(*node));
    assert_eq!(Vec::from_iter(lost), [dead]);
}
