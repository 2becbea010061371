//! Brings the guests of a drained node back.

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    CordonCause, DrainPlan, DrainWay, Guest, Node, Owner, PlannedMove, limits,
};
use godwit_proto::id::{GuestId, NodeId};
use godwit_proto::migrate::Terms;

use super::drain::{is_only_busy, moves};
use super::{Draft, Plan};
use crate::scheduler::{Rejection, Space};
use crate::state::{State, VmAction};

/// The plan that calls those guests home that left `node` in its latest drain and are still where the drain put them.
/// `None` if there is no such drain.
#[must_use]
pub fn call_home(state: &State, node: NodeId, terms: Terms) -> Option<DrainPlan> {
    let drain = state.drain_plan(node)?;
    let back = drain.moves.iter().filter_map(|one| {
        let home = match drain.way {
            DrainWay::Out => one.target,
            // It was called before, and did not come.
            DrainWay::Home => owner_of(state, one.guest)?,
        };
        let Owner::Node { node: now, epoch } = owner(state.guest(one.guest)?) else {
            return None;
        };
        (now == home && now != node && one.epoch.is_none_or(|called| called == epoch)).then_some(
            PlannedMove {
                guest: one.guest,
                target: node,
                epoch: Some(epoch),
                departure: None,
            },
        )
    });
    Some(DrainPlan {
        node,
        operation: drain.operation,
        way: DrainWay::Home,
        terms,
        parallel: drain.parallel,
        moves: back.collect(),
    })
}

/// Adds the VMs that an earlier drain has moved away to the `plan` of a new one, if the node is still cordoned or they are
/// still to return. A node has only one plan, so a restore would otherwise forget them.
pub fn keep_earlier_moves(state: &State, plan: &mut DrainPlan) {
    let is_continued = match state.node(plan.node).and_then(Node::cordon_cause) {
        Some(CordonCause::Drained | CordonCause::DrainAborted) => true,
        // A roll cordons only nodes that are in service, so an earlier drain belongs to another maintenance.
        Some(CordonCause::Requested) => {
            let roll = state.active_roll();
            roll.is_none_or(|roll| roll.batch().all(|one| one.id != plan.node))
        }
        Some(CordonCause::HostShutdown) | None => false,
    };
    let Some(earlier) = state.drain_plan(plan.node) else {
        return;
    };
    // A worker's own plan may name other VMs only by repeating the recorded moves, which older leaders deny too.
    if plan.node.is_worker() && (earlier.way == DrainWay::Home || !state.has_level_5()) {
        return;
    }
    let planned: BTreeSet<GuestId> = plan.moves.iter().map(|one| one.guest).collect();
    let unplanned = earlier
        .moves
        .iter()
        .filter(|one| !planned.contains(&one.guest));
    let moved = unplanned.filter_map(|one| {
        let guest = state.guest(one.guest)?;
        let target = match (earlier.way, owner(guest)) {
            // One that is stopped or on a third node may be back on its target by the time of the restore.
            (DrainWay::Out, _) if is_continued && guest.ownership.hosts().ne([plan.node]) => {
                one.target
            }
            (DrainWay::Home, Owner::Node { node, epoch })
                if node != plan.node && one.epoch == Some(epoch) =>
            {
                node
            }
            // Its migration back may fail.
            (DrainWay::Home, Owner::Moving(handoff)) if handoff.target == plan.node => {
                handoff.source
            }
            _ => return None,
        };
        Some(PlannedMove {
            target,
            epoch: None,
            ..one.clone()
        })
    });
    let room = limits::MAX_PLANNED_MOVES.saturating_sub(plan.moves.len());
    plan.moves.extend(moved.take(room));
}

/// The VMs that the latest drain of a node has moved away, and that its `restore` does not bring back.
#[must_use]
pub fn skipped_by<'a>(state: &'a State, restore: &DrainPlan) -> Vec<&'a Guest> {
    let called: BTreeSet<GuestId> = restore.moves.iter().map(|one| one.guest).collect();
    let moves = state.drain_plan(restore.node).map(|drain| &drain.moves);
    let skipped = moves
        .into_iter()
        .flatten()
        .filter(|one| !called.contains(&one.guest));
    skipped
        .filter_map(|one| state.guest(one.guest))
        .filter(|guest| {
            let destination = guest.ownership.hosts().last();
            destination.or_else(|| state.volume_node(guest)) != Some(restore.node)
        })
        .collect()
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

fn owner_of(state: &State, guest: GuestId) -> Option<NodeId> {
    match owner(state.guest(guest)?) {
        Owner::Node { node, .. } => Some(node),
        _ => None,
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
        Owner::Node { epoch, .. } if Some(epoch) == one.epoch && moves(guest) => {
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
