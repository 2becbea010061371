//! How the leader carries out a rebalance.

use godwit_proto::cluster::{MoveOutcome, MoveReason, Rebalance, RebalanceCommand, RebalanceMove};
use godwit_proto::id::RebalanceId;

use super::*;

const REBALANCE: RebalanceId = RebalanceId::from_bytes([9; 16]);

/// Five VMs on one node, and the command that moves them all to the other.
fn planned() -> (World, RebalanceCommand) {
    let mut small = crate::scheduler::tests::world::World::new();
    let [source, target] = ["a", "b"].map(|name| small.node(name, "", &[]));
    let moves = (0..5).map(|number| {
        let new = small.new_guest(&format!("vm{number}"), &[]);
        RebalanceMove {
            guest: small.start_on(new, source),
            source,
            target,
            reason: MoveReason::Pack,
            detail: String::new(),
            expected_gain: 0,
            wait_before: None,
            actual_gain: None,
            outcome: MoveOutcome::Pending,
        }
    });
    let start = RebalanceCommand::Start {
        id: REBALANCE,
        automatic: false,
        moves: moves.collect(),
    };
    (World::of(small.workload), start)
}

fn started() -> World {
    let (mut world, start) = planned();
    world.apply(Command::Rebalance(start));
    world.pass(1, &[]);
    world
}

/// Completes migrations until no more start, and returns their number.
fn complete_all(world: &mut World) -> usize {
    let mut count = 0;
    while let Some(first) = world.migrating().first() {
        assert!(world.migrating().len() <= world.state().settings().migrations_per_node as usize);
        world.workload.hand_over(first.id);
        world.pass(1, &[]);
        count += 1;
    }
    count
}

fn rebalance(world: &World) -> &Rebalance {
    world.workload.state.object(REBALANCE).unwrap()
}

#[test]
fn a_paused_rebalance_starts_no_migration_and_a_new_leader_resumes_it() {
    let mut world = started();
    let first = world.migrating().len();
    world.apply(Command::Rebalance(RebalanceCommand::Pause(REBALANCE)));
    assert_eq!(complete_all(&mut world), first);
    let mut world = World::of(world.workload);
    assert_eq!(world.pass(5, &[]), []);
    world.apply(Command::Rebalance(RebalanceCommand::Resume(REBALANCE)));
    world.pass(1, &[]);
    assert_eq!(complete_all(&mut world), 5 - first);
    assert!(matches!(
        rebalance(&world).state,
        OperationState::Done { .. }
    ));
}

#[test]
fn an_aborted_rebalance_records_the_migrations_that_were_running() {
    let mut world = started();
    world.apply(Command::Rebalance(RebalanceCommand::Abort(REBALANCE)));
    let completed = complete_all(&mut world);
    assert!((1..5).contains(&completed));
    let moves = rebalance(&world).moves.iter();
    let migrated = moves.filter(|one| one.outcome == MoveOutcome::Migrated);
    assert_eq!(migrated.count(), completed);
}

#[test]
fn a_vm_that_cannot_migrate_is_tried_once_and_the_others_go_on() {
    let mut world = started();
    world.abort(world.migrating()[0].id, ErrorCode::LinkLost, "link lost");
    world.report(world.guests()[4], ObservedState::Stopped);
    world.pass(2, &[]);
    assert_eq!(complete_all(&mut world), 3);
    let failures = rebalance(&world)
        .moves
        .iter()
        .filter_map(|one| match &one.outcome {
            MoveOutcome::Failed(reason) => Some(reason.as_str()),
            _ => None,
        });
    assert_eq!(
        failures.collect::<Vec<_>>(),
        ["link lost", "the VM is no longer running on its node"]
    );
    assert_eq!(world.pass(30, &[]), []);
}

#[test]
fn a_rebalance_ends_when_its_target_is_lost() {
    let mut world = started();
    let target = world.nodes()[1];
    world.pass(30, &[target]);
    let found = rebalance(&world);
    assert!(found.state.is_finished(), "{found:?}");
    assert_eq!(world.workload.state.guests_on(world.nodes()[0]).count(), 5);
}

#[test]
fn a_second_rebalance_and_an_unwanted_automatic_one_are_rejected() {
    let (mut world, start) = planned();
    let RebalanceCommand::Start { moves, .. } = start.clone() else {
        unreachable!()
    };
    let other = |automatic| {
        Command::Rebalance(RebalanceCommand::Start {
            id: RebalanceId::from_bytes([1; 16]),
            automatic,
            moves: moves.clone(),
        })
    };
    assert!(
        world.workload.apply(other(true)).is_err(),
        "the default is to suggest"
    );
    world.apply(Command::Rebalance(start));
    let refusal = world.workload.apply(other(false)).unwrap_err();
    assert!(
        matches!(refusal, crate::state::Refusal::Rebalancing { .. }),
        "{refusal}"
    );
}
