//! Tests that a drain does what its plan says, that its guests come home, and that the loss of a node is foretold.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    ClusterCommand, Command, DrainPlan, FeatureLevel, MigrationReason, NodeCommand, ObservedState,
    OperationRecord, OperationType, Owner, Scheduling, SkipReason, SkippedVms, limits,
};
use godwit_proto::id::{GuestId, MigrationId, NodeId, OperationId};
use godwit_proto::migrate::Terms;
use proptest::prelude::*;

use super::{DRAIN, SMALL, lapse, with_busiest};
use crate::invariants;
use crate::plan::{Evacuation, Return, Step, drain_round, survival};
use crate::plan::{evacuate, fail_over, plan_restore, return_home, returns, skipped_by_restore};
use crate::scheduler::Space;
use crate::state::State;
use crate::state::tests::commands;
use crate::workload::Workload;

fn begin(workload: &mut Workload, node: NodeId, planned: &Evacuation) {
    let moves = planned.moves.iter().map(|one| (one.guest, one.target));
    let plan = commands::drain_plan(node, DRAIN, moves);
    let begin = Command::Node(NodeCommand::Drain {
        node,
        operation: DRAIN,
        plan: Some(Box::new(plan)),
        use_reserve: false,
        stopped_vms: false,
        move_replicas: false,
        stop_blocked_s: None,
    });
    workload.apply(begin).unwrap();
}

/// A cluster in which the planned drain of the busiest node has begun.
fn begun(seed: u64) -> (Workload, NodeId, Evacuation) {
    let (mut workload, node) = with_busiest(seed);
    let planned = evacuate(&workload.state, &Space::default(), node, false);
    begin(&mut workload, node, &planned);
    (workload, node, planned)
}

/// Moves a guest from beginning to end.
fn carry_out(workload: &mut Workload, step: Step, number: &mut u32) {
    *number += 1;
    assert!(*number < 1000, "it comes to an end");
    let migration = MigrationId::from_bytes(u128::from(*number).to_le_bytes());
    let prepare = step.to_migration(migration, MigrationReason::Drain(DRAIN), Terms::default());
    workload.apply(Command::Migration(prepare)).unwrap();
    workload.migrate(migration);
    workload.report(step.guest, ObservedState::Running).unwrap();
}

fn change_plan(workload: &mut Workload, plan: DrainPlan) {
    let report = ClusterCommand::ReportBlockers {
        operation: DRAIN,
        blockers: Vec::new(),
        volumes: Vec::new(),
        plan: Some(Box::new(plan)),
    };
    let change = Command::Cluster(report);
    workload.apply(change).unwrap();
}

/// Drains until nothing moves any more, and returns where each guest went.
fn drain_all(workload: &mut Workload, node: NodeId) -> BTreeMap<GuestId, NodeId> {
    let (mut went, mut number) = (BTreeMap::new(), 0);
    loop {
        let planned = workload.state.plan_of(DRAIN);
        let (space, later) = (Space::default(), BTreeSet::new());
        let round = drain_round(&workload.state, &space, node, planned, &later);
        let is_over = round.plan.steps.is_empty() && round.changed.is_none();
        if let Some(plan) = round.changed {
            change_plan(workload, plan);
        }
        for step in round.plan.steps {
            carry_out(workload, step, &mut number);
            went.insert(step.guest, step.node);
        }
        if is_over {
            return went;
        }
    }
}

fn owner(state: &State, guest: GuestId) -> Option<NodeId> {
    match state.guest(guest)?.ownership.owner {
        Owner::Node { node, .. } => Some(node),
        _ => None,
    }
}

proptest! {
    #![proptest_config(crate::state::tests::cases(12))]

    #[test]
    fn what_a_drain_does_is_what_its_plan_says(seed in any::<u64>()) {
        let (mut workload, node) = with_busiest(seed);
        let planned = evacuate(&workload.state, &Space::default(), node, true);
        prop_assert!(planned.moves.iter().all(|one| !one.reason.is_empty()));
        begin(&mut workload, node, &planned);
        let went = drain_all(&mut workload, node);
        let shown: BTreeMap<_, _> = planned.moves.iter().map(|one| (one.guest, one.target)).collect();
        prop_assert_eq!(went, shown);
        let left = workload.state.guests_on(node).count();
        prop_assert_eq!(left, planned.blocked.len());
        prop_assert_eq!(invariants::check(&workload.state), []);
    }

    #[test]
    fn a_loss_is_foretold_as_it_would_happen(seed in any::<u64>()) {
        let mut workload = Workload::full(SMALL, seed);
        let foretold = survival(&workload.state);
        let node = foretold.worst.unwrap();
        lapse(&mut workload, node);
        let plan = fail_over(&workload.state);
        let blocked: BTreeSet<_> = plan.blocked.iter().map(|blocked| blocked.guest).collect();
        let mut homeless: BTreeSet<_> = foretold.homeless.iter().copied().collect();
        prop_assert_eq!(foretold.survives(), homeless.is_empty());
        homeless.extend(&foretold.waiting);
        prop_assert_eq!(blocked, homeless);
    }

    #[test]
    fn what_the_cluster_could_lose_after_a_drain_is_foretold_too(seed in any::<u64>()) {
        let (mut workload, node, planned) = begun(seed);
        drain_all(&mut workload, node);
        // A node that could not be emptied can still be lost.
        if planned.blocked.is_empty() {
            let after = survival(&workload.state);
            prop_assert_eq!(after.missing_bytes, planned.after.missing_bytes);
            prop_assert_eq!(after.homeless, planned.after.homeless);
        }
    }

    #[test]
    fn guests_of_a_drained_node_come_home(seed in any::<u64>()) {
        let (mut workload, node, _) = begun(seed);
        let went = drain_all(&mut workload, node);
        prop_assume!(went.len() > 1);
        // This one stops meanwhile, and the drain leaves it alone.
        let gone = *went.keys().next().unwrap();
        workload.report(gone, ObservedState::Stopped).unwrap();
        let plan = plan_restore(&workload.state, node, Terms::default()).unwrap();
        prop_assert_eq!(plan.moves.len(), went.len() - 1);
        workload.apply(commands::restore(plan.clone())).unwrap();
        let mut number = 500;
        loop {
            let round = return_home(&workload.state, &Space::default(), &plan, |_| true);
            if round.steps.is_empty() {
                break;
            }
            for step in round.steps {
                carry_out(&mut workload, step, &mut number);
            }
        }
        for (guest, standing) in returns(&workload.state, &Space::default(), &plan) {
            match standing {
                Return::Home => prop_assert_eq!(owner(&workload.state, guest), Some(node)),
                Return::Held(reasons) => prop_assert!(!reasons.is_empty()),
                other => prop_assert!(false, "{:?}", other),
            }
        }
        prop_assert_eq!(invariants::check(&workload.state), []);
    }
}

#[test]
fn a_guest_that_its_planned_node_refuses_gets_another_with_the_reason() {
    let (mut workload, node, planned) = begun(4);
    let refusing = planned.moves[0].target;
    let cordon = commands::cordon(refusing, "a disk smells");
    workload.apply(cordon).unwrap();
    let went = drain_all(&mut workload, node);
    assert!(went.values().all(|target| *target != refusing));
    let plan = workload.state.drain_plan(node).unwrap();
    let first = &plan.moves[0];
    let departure = first.departure.as_ref().unwrap();
    assert_eq!(departure.planned, refusing);
    assert_eq!(departure.reason, "it is cordoned (a disk smells)");
    assert_eq!(went.get(&first.guest), Some(&first.target));
}

#[test]
fn a_cordon_ends_the_way_home_and_a_snapshot_keeps_the_plan() {
    let (mut workload, node, _) = begun(4);
    drain_all(&mut workload, node);
    let restored = crate::state::tests::restored(&workload.state);
    assert_eq!(restored.drain_plan(node), workload.state.drain_plan(node));
    let plan = plan_restore(&workload.state, node, Terms::default()).unwrap();
    workload.apply(commands::restore(plan)).unwrap();
    assert_eq!(
        workload.state.node(node).unwrap().scheduling,
        Scheduling::Enabled
    );
    assert!(workload.state.drain_plan(node).is_some());
    workload.apply(commands::cordon(node, "")).unwrap();
    assert!(workload.state.drain_plan(node).is_none());
}

#[test]
fn a_restore_does_not_wait_for_a_vm_that_is_shutting_down() {
    let (mut workload, node, _) = begun(4);
    drain_all(&mut workload, node);
    let mut plan = plan_restore(&workload.state, node, Terms::default()).unwrap();
    plan.parallel = Some(1);
    workload.apply(commands::restore(plan.clone())).unwrap();
    let next = |state: &State| return_home(state, &Space::default(), &plan, |_| true).steps[0];
    let stopping = next(&workload.state).guest;
    workload.apply(commands::stop(stopping)).unwrap();
    assert_ne!(next(&workload.state).guest, stopping);
    let (skipped, _) = skipped_by_restore(&workload.state, node);
    assert!(skipped.iter().any(|guest| guest.id == stopping));
}

/// Drains a node as far as possible, and raises the feature level to 5. Returns where each VM went.
fn drain_and_raise(workload: &mut Workload, node: NodeId) -> Vec<(GuestId, NodeId)> {
    let planned = evacuate(&workload.state, &Space::default(), node, false);
    begin(workload, node, &planned);
    let went = drain_all(workload, node);
    if workload.state.drain_of(node).is_some() {
        let (operation, reason) = (DRAIN, String::new());
        let abort = ClusterCommand::AbortOperation { operation, reason };
        workload.apply(Command::Cluster(abort)).unwrap();
    }
    workload.raise_level(FeatureLevel::SUPPORTED);
    Vec::from_iter(went)
}

fn drain_again(workload: &mut Workload, node: NodeId, moves: Vec<(GuestId, NodeId)>) {
    let operation = OperationId::from_bytes([2; 16]);
    let drain = Command::Node(NodeCommand::Drain {
        node,
        operation,
        plan: Some(Box::new(commands::drain_plan(node, operation, moves))),
        use_reserve: true,
        stopped_vms: false,
        move_replicas: false,
        stop_blocked_s: None,
    });
    workload.apply(drain).unwrap();
}

/// What the only restore has skipped.
fn skipped_vms(state: &State) -> &SkippedVms {
    let mut records = state.objects::<OperationRecord>();
    let record = records
        .find(|one| one.kind == OperationType::NodeRestore)
        .unwrap();
    assert!(
        record.ended.is_some() && record.error.is_none(),
        "{record:?}"
    );
    record.skipped.as_deref().unwrap()
}

#[test]
fn the_record_of_a_restore_says_why_each_vm_stayed_away() {
    let (mut workload, node) = with_busiest(4);
    let went = drain_and_raise(&mut workload, node);
    let [(stopped, _), others @ .., (lost, lost_node)] = &went[..] else {
        panic!("{went:?}");
    };
    workload.report(*stopped, ObservedState::Stopped).unwrap();
    let plan = plan_restore(&workload.state, node, Terms::default()).unwrap();
    workload.apply(commands::restore(plan)).unwrap();
    for (guest, _) in others {
        workload.apply(commands::stop(*guest)).unwrap();
    }
    lapse(&mut workload, *lost_node);

    let skipped = skipped_vms(&workload.state);
    let reasons = BTreeMap::from_iter(skipped.first.iter().copied());
    assert_eq!(skipped.total, went.len() as u64);
    assert_eq!(reasons[stopped], SkipReason::NotRunning);
    assert_eq!(reasons[&others[0].0], SkipReason::ShuttingDown);
    assert_eq!(reasons[lost], SkipReason::NodeLost);
    let restored = crate::state::tests::restored(&workload.state);
    assert_eq!(skipped_vms(&restored), skipped);
}

#[test]
fn a_list_longer_than_a_plan_takes_two_restores() {
    let (mut workload, node) = with_busiest(4);
    let went = drain_and_raise(&mut workload, node);
    let (&last, others) = went.split_last().unwrap();
    // One VM stands in for thousands, which would take long to create.
    let moves = std::iter::repeat_n(others[0], limits::MAX_PLANNED_MOVES - 1).chain([last]);
    drain_again(&mut workload, node, moves.collect());
    let plan = plan_restore(&workload.state, node, Terms::default()).unwrap();
    assert_eq!(plan.moves.len(), limits::MAX_PLANNED_MOVES);
    assert_eq!(skipped_by_restore(&workload.state, node).1, went.len() - 2);
    workload.apply(commands::restore(plan)).unwrap();
    for (guest, _) in others {
        workload.apply(commands::stop(*guest)).unwrap();
    }

    let state = &workload.state;
    assert_eq!(skipped_vms(state).first.len(), limits::MAX_BLOCKERS);
    assert!(skipped_vms(state).total > limits::MAX_PLANNED_MOVES as u64);
    let reason = state.skip_reason(node, state.guest(last.0).unwrap());
    assert_eq!(reason, SkipReason::LimitReached);
    let next = plan_restore(state, node, Terms::default()).unwrap().moves;
    assert_eq!(Vec::from_iter(next.iter().map(|one| one.guest)), [last.0]);
}

/// A worker stays drained after its host's boot, so the next shutdown drains it again.
#[test]
fn a_workers_second_drain_keeps_the_vms_of_its_first() {
    let (_, node) = with_busiest(4);
    let mut workload = Workload::full_with(SMALL, 4, |_, report| {
        if report.id == node {
            report.id = node.for_worker();
        }
    });
    let worker = node.for_worker();
    let went = drain_and_raise(&mut workload, worker);
    drain_again(&mut workload, worker, Vec::new());
    let plan = plan_restore(&workload.state, worker, Terms::default()).unwrap();
    assert!(!went.is_empty());
    assert_eq!(plan.moves.len(), went.len());
}

#[test]
fn an_upgrade_in_place_changes_neither_a_drain_plan_nor_a_restore() {
    let (mut workload, node) = with_busiest(4);
    let planned = evacuate(&workload.state, &Space::default(), node, false);
    let guest = planned.moves[0].guest;
    let upgrade = |workload: &mut Workload, number, check: &dyn Fn(&State)| {
        let migration = MigrationId::from_bytes([number; 16]);
        let prepare = commands::prepare_in_place(migration, guest);
        workload.apply(prepare).unwrap();
        check(&workload.state);
        workload.hand_over(migration);
        check(&workload.state);
    };
    upgrade(&mut workload, 0xf1, &|state| {
        let moves = evacuate(state, &Space::default(), node, false).moves;
        assert!(
            moves
                .iter()
                .any(|one| one.guest == guest && one.target != node)
        );
    });
    begin(&mut workload, node, &planned);
    drain_all(&mut workload, node);
    let plan = plan_restore(&workload.state, node, Terms::default()).unwrap();
    workload.apply(commands::restore(plan)).unwrap();
    upgrade(&mut workload, 0xf2, &|state| {
        let all = returns(state, &Space::default(), state.drain_plan(node).unwrap());
        assert!(all.contains(&(guest, Return::Waiting)), "{all:?}");
        let again = plan_restore(state, node, Terms::default()).unwrap();
        assert!(again.moves.iter().any(|one| one.guest == guest));
    });
}
