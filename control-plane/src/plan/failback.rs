//! Brings the guests of a drained node back.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    DrainPlan, DrainWay, Guest, Owner, PlannedMove, RestoreList, RunIntent, limits,
};
use godwit_proto::id::{GuestId, NodeId};
use godwit_proto::migrate::Terms;

use super::drain::{is_only_busy, moves};
use super::{Draft, Plan};
use crate::scheduler::{Rejection, Space};
use crate::state::{State, VmAction};

/// The plan that brings back the VMs of a node's list that are still where a drain put them, as many as a plan holds.
/// `None` if no drain is recorded.
#[must_use]
pub fn plan_restore(state: &State, node: NodeId, terms: Terms) -> Option<DrainPlan> {
    let list = state.restore_list(node)?;
    let mut moves = moves_back(state, &list);
    moves.truncate(limits::MAX_PLANNED_MOVES);
    Some(DrainPlan {
        node,
        operation: list.operation,
        way: DrainWay::Home,
        terms,
        parallel: list.parallel,
        moves,
    })
}

/// The VMs that a node's restore does not bring back, and the number of those that must wait for the next one because its
/// plan is full.
#[must_use]
pub fn skipped_by_restore(state: &State, node: NodeId) -> (Vec<&Guest>, usize) {
    let list = state.restore_list(node);
    let moves = list
        .map(|list| moves_back(state, &list))
        .unwrap_or_default();
    let called: BTreeSet<GuestId> = moves.iter().map(|one| one.guest).collect();
    let mut skipped = state.vms_away(node);
    skipped.retain(|guest| !called.contains(&guest.id));
    (
        skipped,
        moves.len().saturating_sub(limits::MAX_PLANNED_MOVES),
    )
}

/// The VMs that a restore would no longer know after a new drain of the node. From level 5, its list outlasts the plan.
#[must_use]
pub fn forgotten_by_drain(state: &State, node: NodeId) -> Vec<&Guest> {
    match state.has_level_5() || state.drain_of(node).is_some() {
        true => Vec::new(),
        false => state.vms_away(node),
    }
}

fn moves_back(state: &State, list: &RestoreList) -> Vec<PlannedMove> {
    let moves = list.vms.iter().filter_map(|&(guest, sent_to)| {
        let found = state.guest(guest).filter(|found| !is_stopping(found))?;
        let (host, epoch) = match owner(found) {
            Owner::Node { node, epoch } => (node, epoch),
            // The migration of an earlier restore may still fail.
            Owner::Moving(handoff) if handoff.target == list.node => {
                (handoff.source, handoff.epoch)
            }
            Owner::Moving(_) | Owner::Nobody => return None,
        };
        (host == sent_to && host != list.node).then_some(PlannedMove {
            guest,
            target: list.node,
            epoch: Some(epoch),
            departure: None,
        })
    });
    moves.collect()
}

/// Such a VM cannot migrate, and would hold a migration slot for its whole grace period.
fn is_stopping(guest: &Guest) -> bool {
    guest.intent == RunIntent::Stopped
}

/// A VM that migrates in place stays where it is.
fn owner(guest: &Guest) -> Owner {
    match guest.ownership.owner {
        Owner::Moving(handoff) if handoff.is_in_place() => Owner::Node {
            node: handoff.source,
            epoch: handoff.epoch,
        },
        owner => owner,
    }
}

/// How a guest that was called home stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Return {
    /// It is home.
    Home,
    /// It is on its way.
    Moving,
    /// Its turn comes.
    Waiting,
    /// It cannot come, for these reasons.
    Held(Vec<Rejection>),
    /// It has been started, stopped or moved since, so it is not called any more.
    Elsewhere,
}

/// How each guest stands that `plan` calls home, in the order of the plan.
#[must_use]
pub fn returns(state: &State, space: &Space, plan: &DrainPlan) -> Vec<(GuestId, Return)> {
    let draft = Draft::with_space(state, space);
    let all = plan.moves.iter().map(|one| {
        let standing = state.guest(one.guest).map_or(Return::Elsewhere, |guest| {
            standing(&draft, plan, one, guest)
        });
        (one.guest, standing)
    });
    all.collect()
}

fn standing(draft: &Draft<'_>, plan: &DrainPlan, one: &PlannedMove, guest: &Guest) -> Return {
    match owner(guest) {
        Owner::Node { node, .. } if node == plan.node => Return::Home,
        Owner::Moving(handoff) if handoff.target == plan.node => Return::Moving,
        Owner::Node { epoch, .. }
            if Some(epoch) == one.epoch && moves(guest) && !is_stopping(guest) =>
        {
            match draft.refusal(guest, plan.node) {
                None => Return::Waiting,
                Some(rejections) if is_only_busy(&rejections) => Return::Waiting,
                Some(rejections) => Return::Held(rejections),
            }
        }
        _ => Return::Elsewhere,
    }
}

/// The migrations towards home that can start now. `is_due` tells whether a guest may be tried again.
pub fn return_home(
    state: &State,
    space: &Space,
    plan: &DrainPlan,
    mut is_due: impl FnMut(GuestId) -> bool,
) -> Plan {
    let mut draft = Draft::with_space(state, space);
    let parallel = plan.parallel.unwrap_or(u32::MAX);
    for one in &plan.moves {
        let Some(guest) = state.guest(one.guest) else {
            continue;
        };
        let Owner::Node { node: now, .. } = guest.ownership.owner else {
            continue;
        };
        if draft.is_full() || draft.inventory.migrations_of(plan.node) >= parallel {
            break;
        }
        let comes = standing(&draft, plan, one, guest) == Return::Waiting;
        if comes
            && state.conflict(guest, VmAction::Drain).is_none()
            && draft.may_migrate_from(now)
            && draft.may_migrate_from(plan.node)
            && is_due(guest.id)
        {
            draft.migrate(guest, plan.node);
        }
    }
    draft.plan
}
