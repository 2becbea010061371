//! Tests that the fast choice agrees with the slow check in random clusters.

use godwit_proto::cluster::{Guest, ObservedState, Strategy};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, OperationId};
use proptest::prelude::*;

use super::super::choose::has_room;
use super::super::explain::order;
use super::super::{Demand, Inventory, Purpose, Scheduler, check};
use crate::state::State;
use crate::state::tests::commands;
use crate::workload::{Random, Size, Workload};

/// A cluster with history: some nodes are cordoned, draining or lost, some guests are stopped, some
/// nodes are full.
pub(super) fn cluster(seed: u64) -> Workload {
    let mut random = Random::new(seed);
    let size = Size {
        nodes: 1 + random.below(60) as u32,
        guests: random.below(300) as u32,
        services: random.below(12) as u32,
    };
    let mut workload = Workload::full(size, seed);
    let strategy = random.one_of(&[Strategy::Pack, Strategy::Spread, Strategy::Balanced]);
    workload.configure(|settings| {
        settings.strategy = strategy;
        settings.migrations_per_node = 1;
        settings.migrations_per_cluster = 1000;
    });
    let nodes: Vec<NodeId> = workload.state.nodes().map(|node| node.id).collect();
    for node in nodes {
        if random.one_in(5) {
            let max_vcpus = random.one_of(&[2, 8]);
            workload.lose_kvm(node, max_vcpus).unwrap();
        }
        let command = match random.below(12) {
            0 => commands::cordon(node, "test"),
            1 => commands::drain(node, OperationId::from_bytes(*node.as_bytes()), false),
            2 => commands::lapse(&workload.state, node),
            _ => continue,
        };
        workload.apply(command).unwrap();
    }
    let guests: Vec<_> = workload.state.guests().map(|guest| guest.id).collect();
    for guest in guests {
        if random.one_in(4) {
            let _ = workload.report(guest, ObservedState::Stopped);
        }
        if random.one_in(6) {
            let error = CodedError::new(ErrorCode::GuestCrashed, "it crashed");
            let _ = workload.report(guest, ObservedState::Failed(error));
        }
        if random.one_in(9) {
            let _ = workload.apply(commands::delete(guest));
        }
    }
    workload
}

/// The best node according to a full check of every node.
fn choose_slowly(state: &State, inventory: &Inventory, demand: &Demand<'_>) -> Option<NodeId> {
    let open = state
        .nodes()
        .filter(|node| check(state, inventory, demand, node).is_empty());
    let slots = open.map(|node| inventory.slot(node.id).unwrap());
    let best = slots.min_by_key(|slot| order(inventory, demand, *slot));
    best.map(|slot| inventory.id(slot))
}

/// Checks that both ways agree. Returns whether a node was found.
fn assert_agreement(state: &State, guest: &Guest, purpose: Purpose) -> bool {
    let inventory = state.inventory();
    let demand = Demand::new(state, inventory, guest, purpose);
    let chosen = Scheduler::new().choose(inventory, &demand);
    assert_eq!(
        chosen,
        choose_slowly(state, inventory, &demand),
        "guest {} for {purpose:?}",
        guest.meta.name
    );
    if let Some(node) = chosen {
        assert!(has_room(inventory, &demand, inventory.slot(node).unwrap()));
    }
    chosen.is_some()
}

proptest! {
    #![proptest_config(crate::state::tests::cases(48))]

    #[test]
    fn the_chosen_node_is_the_best_of_those_that_nothing_speaks_against(seed in any::<u64>()) {
        let mut workload = cluster(seed);
        let guests: Vec<Guest> = workload.state.guests().cloned().collect();
        for guest in &guests {
            let is_placed = guest.ownership.hosts().next().is_some();
            let purpose = if is_placed { Purpose::Move } else { Purpose::Start };
            assert_agreement(&workload.state, guest, purpose);
        }
        for _ in 0..20 {
            let mut new = workload.guest();
            new.template.volumes.clear();
            let guest = workload.state.preview(&new);
            assert_agreement(&workload.state, &guest, Purpose::Start);
        }
    }

    #[test]
    fn the_choice_does_not_depend_on_how_the_state_came_about(seed in any::<u64>()) {
        let mut workload = cluster(seed);
        let restored = crate::state::tests::restored(&workload.state);
        let mut scheduler = Scheduler::new();
        for _ in 0..20 {
            let mut new = workload.guest();
            new.template.volumes.clear();
            let guest = workload.state.preview(&new);
            let mut choose = |state: &State| {
                let demand = Demand::new(state, state.inventory(), &guest, Purpose::Start);
                scheduler.choose(state.inventory(), &demand)
            };
            prop_assert_eq!(choose(&workload.state), choose(&restored));
        }
    }
}

#[test]
fn the_clusters_of_these_tests_have_guests_that_fit_and_guests_that_do_not() {
    let (mut fit, mut do_not) = (0, 0);
    for seed in 0..20 {
        let workload = cluster(seed);
        for guest in workload.state.guests() {
            match assert_agreement(&workload.state, guest, Purpose::Move) {
                true => fit += 1,
                false => do_not += 1,
            }
        }
    }
    assert!(fit > 100 && do_not > 20, "{fit} fit, {do_not} do not");
}
