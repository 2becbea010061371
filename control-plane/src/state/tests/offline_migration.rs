//! Migrations of stopped VMs.

use godwit_proto::cluster::{
    AbortCause, Command, MigrationCommand, MigrationReason, NodeCommand, ObservedState,
};
use godwit_proto::id::OperationId;
use godwit_proto::migrate::Terms;

use super::commands;
use super::ownership::{MIGRATION, World};
use crate::controller::desired;
use crate::state::Refusal;
use crate::{invariants, plan};

const DRAIN: OperationId = OperationId::from_bytes([5; 16]);

fn stopped() -> World {
    let mut world = World::with_volume();
    for guest in world.guests() {
        world
            .workload
            .report(guest, ObservedState::Stopped)
            .unwrap();
    }
    world
}

fn apply(world: &mut World, command: Command) -> Result<(), Refusal> {
    let result = world.workload.apply(command).map(drop);
    let violations = invariants::check(&world.workload.state);
    assert!(violations.is_empty(), "{violations:?}");
    result
}

fn prepare(world: &mut World, target: usize) -> Result<(), Refusal> {
    let prepare = MigrationCommand::PrepareOffline {
        migration: MIGRATION,
        guest: world.guest,
        target: world.nodes[target],
        reason: MigrationReason::Asked,
        terms: Terms::default(),
        expected: None,
    };
    apply(world, Command::Migration(prepare))
}

fn claim(world: &mut World) -> Result<(), Refusal> {
    let (migration, token) = (MIGRATION, "offline".into());
    apply(
        world,
        Command::Migration(MigrationCommand::TargetReady { migration, token }),
    )
}

/// Drains the first node.
fn drain(world: &mut World, stopped_vms: bool) {
    let drain = NodeCommand::Drain {
        node: world.nodes[0],
        operation: DRAIN,
        plan: None,
        use_reserve: false,
        stopped_vms,
        move_replicas: false,
        stop_blocked_s: None,
    };
    apply(world, Command::Node(drain)).unwrap();
}

fn delete(world: &mut World) -> Result<(), Refusal> {
    apply(world, commands::delete(world.guest))
}

#[test]
fn during_an_offline_migration_no_node_gets_the_vm_and_it_cannot_start_or_be_deleted() {
    prepare(&mut World::with_volume(), 1).expect_err("it runs");
    let mut world = stopped();
    prepare(&mut world, 0).expect_err("the source");
    prepare(&mut world, 2).expect_err("a node without the pool");
    prepare(&mut world, 1).unwrap();
    world.complete(2).expect_err("nothing was copied");
    claim(&mut world).unwrap();
    claim(&mut world).expect_err("a second attempt");
    world.open().unwrap_err();
    delete(&mut world).unwrap_err();
    for node in world.nodes {
        assert_eq!(desired(&world.workload.state, node).guests, []);
        world.start(node).unwrap_err();
    }
    assert_eq!(world.workload.state.inventory().migrations(), 1);
    world.complete(2).unwrap();
    world.abort(AbortCause::NotOpened).unwrap_err();
    world.start(world.nodes[0]).unwrap_err();
    world.start(world.nodes[1]).unwrap();
}

#[test]
fn a_cancellation_or_the_removal_of_the_target_leaves_the_volume_at_the_source() {
    for cancels in [true, false] {
        let mut world = stopped();
        prepare(&mut world, 1).unwrap();
        claim(&mut world).unwrap();
        let remove = commands::remove(world.nodes[1], false);
        match cancels {
            true => world.abort(AbortCause::NotOpened).unwrap(),
            false => apply(&mut world, remove).unwrap(),
        }
        world.complete(2).unwrap_err();
        assert_eq!(world.home(), Some(world.nodes[0]));
        assert_eq!(world.workload.state.inventory().migrations(), 0);
        world.start(world.nodes[0]).unwrap();
    }
}

#[test]
fn a_drain_waits_until_a_stopped_vm_has_migrated_or_is_deleted() {
    let is_done = |world: &World| {
        world
            .workload
            .state
            .operation(DRAIN)
            .unwrap()
            .state
            .is_finished()
    };
    for (stopped_vms, migrates) in [(false, false), (true, false), (true, true)] {
        let mut world = stopped();
        let node = world.nodes[0];
        drain(&mut world, stopped_vms);
        assert_eq!(is_done(&world), !stopped_vms);
        if migrates {
            assert_eq!(
                plan::drain(&world.workload.state, node).steps[0].node,
                world.nodes[1]
            );
            prepare(&mut world, 1).unwrap();
            assert_eq!(plan::drain(&world.workload.state, node).steps, []);
            claim(&mut world).unwrap();
            world.complete(2).unwrap();
        } else {
            delete(&mut world).unwrap();
        }
        assert!(is_done(&world));
    }
}

#[test]
fn a_stopped_vm_waits_for_the_running_ones() {
    let mut world = World::with_volume();
    world.report(ObservedState::Stopped).unwrap();
    let node = world.nodes[0];
    drain(&mut world, true);
    let state = &world.workload.state;
    assert_eq!(plan::drain(state, node).steps.len(), 2);
    let retried = state.guests_on(node).map(|guest| guest.id).collect();
    let round = plan::drain_round(state, &Default::default(), node, None, &retried);
    assert_eq!(round.plan.steps, []);
}
