//! Tests what operators of other systems complain about when they empty a host.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    ClusterCommand, Command, ObservedState, OperationState, Owner, RunIntent, Scheduling, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, NodeId};

use super::{OPERATION, World};
use crate::state::tests::commands;

/// A cluster in which a node with many guests is being drained, and every move of three of them fails.
struct Drained {
    world: World,
    node: NodeId,
    failing: BTreeSet<GuestId>,
}

impl Drained {
    fn begin() -> Self {
        let mut world = World::new(30, 100);
        let guests = |node: &NodeId| world.workload.state.guests_on(*node).count();
        let node = world.nodes().into_iter().max_by_key(guests).unwrap();
        let guests = world.workload.state.guests_on(node).map(|guest| guest.id);
        let guests: Vec<GuestId> = guests.collect();
        assert!(guests.len() > 4, "{}", guests.len());
        world.apply(commands::drain(node, OPERATION, false));
        Self {
            world,
            node,
            failing: guests.into_iter().take(3).collect(),
        }
    }

    /// Lets a second pass, in which all moves end that have begun.
    fn pass(&mut self) {
        self.world.pass(1, &[]);
        for migration in self.world.migrating() {
            let id = migration.id;
            if self.failing.contains(&migration.guest) {
                self.world
                    .abort(id, ErrorCode::Disk, "its disk is not there");
            } else {
                self.world.workload.migrate(id);
            }
        }
    }

    fn left(&self) -> BTreeSet<GuestId> {
        let guests = self.world.workload.state.guests_on(self.node);
        guests.map(|guest| guest.id).collect()
    }

    fn operation(&self) -> godwit_proto::cluster::Operation {
        let operation = self.world.workload.state.operation(OPERATION);
        operation.unwrap().clone()
    }
}

#[test]
fn a_drain_does_not_stop_at_the_first_failure() {
    let mut drained = Drained::begin();
    for _ in 0..90 {
        drained.pass();
    }
    assert_eq!(drained.left(), drained.failing);
    // Reasons are told every few seconds.
    drained.world.pass(8, &[]);
    let blockers = drained.operation().blockers;
    let held: BTreeSet<GuestId> = blockers.iter().map(|blocker| blocker.guest).collect();
    assert_eq!(held, drained.failing);
    for blocker in blockers {
        let error = blocker.error.to_string();
        let reason = error.contains("times") && error.contains("its disk is not there");
        assert!(reason, "{error}");
    }
}

#[test]
fn a_drain_reports_blockers_whose_explanation_is_too_long_for_the_log() {
    let mut world = World::new(3, 3);
    let node = world.owner(world.guests()[0]);
    for other in world.nodes().into_iter().filter(|other| *other != node) {
        let reason = "é".repeat(limits::MAX_TEXT_BYTES / 2);
        world.apply(commands::cordon(other, &reason));
    }
    world.apply(commands::drain(node, OPERATION, false));
    world.pass(8, &[]);
    let state = &world.workload.state;
    let blockers = &state.operation(OPERATION).unwrap().blockers;
    assert_eq!(blockers.len(), state.guests_on(node).count());
    assert!(blockers[0].error.causes.concat().contains("éé"));
}

#[test]
fn a_drain_reports_a_vm_whose_volumes_may_not_migrate_and_migrates_it_when_they_may() {
    let cluster = crate::state::tests::ownership::World::with_volume();
    let (guest, node) = (cluster.guest, cluster.nodes[0]);
    let mut world = World::of(cluster.workload);
    let error = CodedError::new(ErrorCode::FeatureLevel, "a node is too old");
    world.controller.set_volume_blocker(Some(error.clone()));
    world.apply(commands::drain(node, OPERATION, false));
    world.pass(8, &[]);
    let state = &world.workload.state;
    let migrating: Vec<_> = state.migrations().map(|one| one.guest).collect();
    assert!(matches!(migrating[..], [other] if other != guest));
    let blockers = &state.operation(OPERATION).unwrap().blockers;
    assert_eq!(
        blockers[..],
        [godwit_proto::cluster::Blocker { guest, error }]
    );
    world.controller.set_volume_blocker(None);
    world.pass(2, &[]);
    assert!(world.state().migrations().any(|one| one.guest == guest));
}

#[test]
fn a_drain_does_not_shut_a_guest_down_because_its_move_failed() {
    let mut drained = Drained::begin();
    for _ in 0..90 {
        drained.pass();
        let state = &drained.world.workload.state;
        for id in &drained.failing {
            let guest = state.guest(*id).unwrap();
            assert_eq!(guest.intent, RunIntent::Running);
            assert_eq!(guest.observed.state, ObservedState::Running);
            let owner = guest.ownership.owner;
            let is_there = matches!(owner, Owner::Node { node, .. } if node == drained.node);
            assert!(is_there, "{owner:?}");
        }
    }
}

#[test]
fn maintenance_is_not_shown_before_the_guests_have_left() {
    let mut drained = Drained::begin();
    let failing = std::mem::take(&mut drained.failing);
    for _ in 0..90 {
        let is_empty = drained.left().is_empty();
        let node = drained.world.workload.state.node(drained.node).unwrap();
        let is_drained = matches!(node.scheduling, Scheduling::Cordoned { .. });
        let is_done = matches!(drained.operation().state, OperationState::Done { .. });
        assert_eq!((is_drained, is_done), (is_empty, is_empty));
        drained.pass();
    }
    assert!(drained.left().is_empty(), "{failing:?} could go as well");
}

#[test]
fn an_aborted_drain_is_not_reported_as_done() {
    let mut drained = Drained::begin();
    drained.pass();
    let before = drained.left();
    let abort = ClusterCommand::AbortOperation {
        operation: OPERATION,
        reason: "on request".into(),
    };
    drained.world.apply(Command::Cluster(abort));
    for _ in 0..10 {
        drained.pass();
    }
    assert!(matches!(
        drained.operation().state,
        OperationState::Aborted { .. }
    ));
    // What had begun is finished, and nothing else begins.
    let limit = drained.world.workload.state.settings().migrations_per_node as usize;
    assert!(drained.left().len() + limit >= before.len());
}
