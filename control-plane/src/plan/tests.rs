//! Tests that the commands of plans are accepted and have the intended effect.

mod by_plan;
mod ha_reserve;
mod replicas;

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    Command, FailoverPolicy, MigrationCommand, MigrationReason, ObservedState, OperationState,
    Owner, RunIntent, Scheduling,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId, OperationId};
use godwit_proto::migrate::Terms;
use proptest::prelude::*;

use super::{drain, fail_over, restart};
use crate::invariants;
use crate::state::State;
use crate::state::tests::commands;
use crate::workload::{Random, Size, Workload};

const DRAIN: OperationId = OperationId::from_bytes([1; 16]);
const SMALL: Size = Size {
    nodes: 8,
    guests: 60,
    services: 4,
};

fn lapse(workload: &mut Workload, node: NodeId) {
    let lapse = commands::lapse(&workload.state, node);
    workload.apply(lapse).unwrap();
}

fn busiest(state: &State) -> NodeId {
    let nodes = state.nodes().map(|node| node.id);
    nodes
        .max_by_key(|node| state.inventory().guests_on(*node))
        .unwrap()
}

/// A small cluster, and its node with the most guests.
fn with_busiest(seed: u64) -> (Workload, NodeId) {
    let workload = Workload::full(SMALL, seed);
    let node = busiest(&workload.state);
    (workload, node)
}

/// The same while that node is being drained.
fn draining(seed: u64) -> (Workload, NodeId) {
    let (mut workload, node) = with_busiest(seed);
    workload.apply(commands::drain(node, DRAIN, false)).unwrap();
    (workload, node)
}

fn priority(state: &State, guest: godwit_proto::id::GuestId) -> u8 {
    match state.guest(guest).unwrap().failover {
        FailoverPolicy::Restart { priority } => priority,
        FailoverPolicy::Never => 0,
    }
}

proptest! {
    #![proptest_config(crate::state::tests::cases(16))]

    #[test]
    fn every_guest_of_a_lost_node_is_started_elsewhere_or_says_why_not(seed in any::<u64>()) {
        let (mut workload, node) = with_busiest(seed);
        prop_assert!(fail_over(&workload.state).steps.is_empty());
        lapse(&mut workload, node);
        let owned: BTreeSet<_> = workload.state.guests_on(node).map(|guest| guest.id).collect();
        let plan = fail_over(&workload.state);
        let mut told: BTreeSet<_> = plan.steps.iter().map(|step| step.guest).collect();
        let priorities = plan.steps.iter().map(|step| priority(&workload.state, step.guest));
        let priorities: Vec<u8> = priorities.collect();
        prop_assert!(priorities.is_sorted_by(|a, b| a >= b), "{priorities:?}");
        told.extend(plan.blocked.iter().map(|blocked| blocked.guest));
        prop_assert_eq!(told, owned);
        prop_assert_eq!(plan.waiting, 0);
        for step in plan.steps {
            prop_assert_ne!(step.node, node);
            let applied = workload.apply(Command::Guest(step.to_fail_over()));
            prop_assert!(applied.is_ok(), "{:?}", applied);
        }
        prop_assert_eq!(invariants::check(&workload.state), []);
    }

    #[test]
    fn a_drain_in_rounds_empties_the_node_or_says_what_holds_it_up(seed in any::<u64>()) {
        let (mut workload, node) = draining(seed);
        let mut round = 0_u32;
        let blocked = loop {
            let plan = drain(&workload.state, node);
            if plan.steps.is_empty() {
                break plan.blocked;
            }
            for step in plan.steps {
                round += 1;
                prop_assert!(round < 1000, "it comes to an end");
                let migration = MigrationId::from_bytes(u128::from(round).to_le_bytes());
                let reason = MigrationReason::Drain(DRAIN);
                let prepare = step.to_migration(migration, reason, Terms::default());
                prop_assert!(workload.apply(Command::Migration(prepare)).is_ok());
                workload.hand_over(migration);
                let node_of = workload.state.node(node).unwrap();
                let drains = matches!(node_of.scheduling, Scheduling::Draining { .. });
                prop_assert!(drains, "memory follows from there");
                let arrived = MigrationCommand::MemoryArrived { migration };
                workload.apply(Command::Migration(arrived)).unwrap();
            }
        };
        let left = workload.state.guests_on(node).count();
        prop_assert_eq!(left, blocked.len());
        let state = &workload.state.operation(DRAIN).unwrap().state;
        prop_assert_eq!(left == 0, matches!(state, OperationState::Done { .. }));
        let running = workload.state.guests().filter(|g| g.intent == RunIntent::Running);
        let owned = running.filter(|guest| guest.ownership.owner != Owner::Nobody).count();
        prop_assert!(owned > 0, "nobody was stopped");
    }
}

#[test]
fn guests_that_crashed_are_started_again_and_those_that_were_stopped_are_not() {
    let mut workload = Workload::full(SMALL, 3);
    let guests: Vec<_> = workload.state.guests().map(|guest| guest.id).collect();
    let crash = CodedError::new(ErrorCode::GuestCrashed, "triple fault");
    workload
        .report(guests[0], ObservedState::Failed(crash))
        .unwrap();
    workload.report(guests[1], ObservedState::Stopped).unwrap();
    let plan = restart(&workload.state);
    let wanted: Vec<_> = plan.steps.iter().map(|step| step.guest).collect();
    assert_eq!(wanted, [guests[0]]);
    for step in plan.steps {
        workload.apply(Command::Guest(step.to_start())).unwrap();
    }
    assert!(restart(&workload.state).steps.is_empty());
}

#[test]
fn a_plan_that_is_out_of_date_is_refused_step_by_step_and_does_no_harm() {
    let mut random = Random::new(5);
    let (mut workload, node) = draining(5);
    let plan = drain(&workload.state, node);
    assert!(!plan.steps.is_empty());
    for step in &plan.steps {
        // The guest reports something in the meantime, which changes its revision.
        workload.report(step.guest, ObservedState::Running).unwrap();
    }
    for step in plan.steps {
        let migration = MigrationId::from_bytes([random.below(200) as u8; 16]);
        let prepare = step.to_migration(migration, MigrationReason::Asked, Terms::default());
        let refused = workload.apply(Command::Migration(prepare)).unwrap_err();
        assert_eq!(refused.code(), ErrorCode::Conflict);
    }
    assert_eq!(invariants::check(&workload.state), []);
}

#[test]
fn a_drain_keeps_within_the_limits_on_migrations() {
    let (workload, node) = draining(4);
    let plan = drain(&workload.state, node);
    let limit = workload.state.settings().migrations_per_node as usize;
    assert_eq!(plan.steps.len(), limit);
    let guests = workload.state.guests_on(node).count();
    assert_eq!(plan.steps.len() + plan.blocked.len() + plan.waiting, guests);
}
