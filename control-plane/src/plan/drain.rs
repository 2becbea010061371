//! Plans for nodes that are being drained.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    Blocker, Departure, DrainPlan, Guest, MigrationCommand, MigrationReason, Owner, PlannedMove,
    PoolKind, RunIntent, limits,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId};
use godwit_proto::migrate::Terms;

use super::{Draft, Plan, Step};
use crate::health;
use crate::scheduler::{Purpose, Rejection, Space};
use crate::state::{State, VmAction, is_active, truncate_error};

/// The migrations away from `node` that can start now within the limits on migrations, the largest
/// guests first. Guests that cannot be moved are listed as blocked, with the reason.
#[must_use]
pub fn drain(state: &State, node: NodeId) -> Plan {
    drain_round(state, &Space::default(), node, None, &BTreeSet::new()).plan
}

/// One round of a drain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// The migrations to start.
    pub plan: Plan,
    /// The drain's plan as it has to become before its guests can move: some cannot go where it has them.
    pub changed: Option<DrainPlan>,
}

/// Like [`drain`], but by the drain's own plan if it has one, and without the guests in `later`, whose migration failed
/// recently. A guest that its planned node refuses gets another one in [`Round::changed`], and moves when that is the
/// plan, so the plan always says what is done.
#[must_use]
pub fn drain_round(
    state: &State,
    space: &Space,
    node: NodeId,
    planned: Option<&DrainPlan>,
    later: &BTreeSet<GuestId>,
) -> Round {
    let mut draft = Draft::with_space(state, space);
    let parallel = planned.and_then(|plan| plan.parallel).unwrap_or(u32::MAX);
    let terms = planned.map(|plan| &plan.terms);
    let mut changes = Changes::new(planned);
    // Running VMs go first: the copy of a large disk would keep them waiting.
    let mut running_vms_wait = None;
    for guest in of_node(state, node)
        .into_iter()
        .chain(state.stopped_to_drain(node))
    {
        let is_offline = guest.ownership.owner == Owner::Nobody;
        if !is_offline && !owned_by(guest, node) || state.offline_migration_of(guest.id).is_some() {
            continue;
        }
        if !is_offline && guest.intent == RunIntent::Stopped {
            // The guest is being stopped, so it need not be moved live.
            draft.plan.waiting += 1;
            continue;
        }
        if let Some(blocker) = source_blocker(state, guest, node) {
            draft.plan.blocked.push(blocker);
            continue;
        }
        // Below level 4 this waits for no job, because a released node that shuts down does not mark its drain as urgent.
        let is_busy = state
            .check_conflicts(guest, VmAction::of_drain(guest, terms))
            .is_err()
            || !draft.may_migrate_from(node)
            || draft.inventory.migrations_of(node) >= parallel;
        let yields = is_offline && *running_vms_wait.get_or_insert(draft.plan.waiting > 0);
        if later.contains(&guest.id) || draft.is_full() || is_busy || yields {
            draft.plan.waiting += 1;
            continue;
        }
        let target = match changes.target_of(guest.id) {
            // A guest that had no place when the plan was made gets one in it first.
            None if planned.is_some() => {
                match draft.target(guest) {
                    Some(target) if changes.add(guest.id, target) => draft.plan.waiting += 1,
                    Some(target) => draft.migrate(guest, target),
                    None => draft.block(guest, guest, Purpose::Move),
                }
                continue;
            }
            None => draft.target(guest),
            Some(target) => match draft.refusal(guest, target) {
                None => Some(target),
                Some(rejections) if is_only_busy(&rejections) => {
                    draft.plan.waiting += 1;
                    continue;
                }
                Some(rejections) => {
                    match draft.target(guest) {
                        Some(other) => {
                            changes.depart(guest.id, other, &rejections);
                            draft.plan.waiting += 1;
                        }
                        None => draft.block(guest, guest, Purpose::Move),
                    }
                    continue;
                }
            },
        };
        match target {
            // The state would reject the migration for as long as that lasts.
            Some(target) if let Err(refusal) = state.check_replicas_can_migrate(guest, target) => {
                let error = truncate_error(refusal.to_coded_error());
                draft.plan.blocked.push(Blocker {
                    guest: guest.id,
                    error,
                });
            }
            Some(target) => draft.migrate(guest, target),
            None => draft.block(guest, guest, Purpose::Move),
        }
    }
    draft.plan.blocked.truncate(limits::MAX_BLOCKERS);
    Round {
        plan: draft.plan,
        changed: changes.after,
    }
}

/// The guests with an allocation on a node, the largest first: small ones still fit when little space is left.
pub(super) fn of_node(state: &State, node: NodeId) -> Vec<&Guest> {
    let mut guests: Vec<&Guest> = state.guests_on(node).collect();
    let size = |guest: &Guest| (guest.template.memory_bytes, guest.template.vcpus);
    guests.sort_by(|a, b| {
        let by_size = size(b).cmp(&size(a));
        by_size.then_with(|| a.meta.name.cmp(&b.meta.name))
    });
    guests
}

/// Whether a node refuses a guest only until another migration has ended.
pub(super) fn is_only_busy(rejections: &[Rejection]) -> bool {
    let mut rejections = rejections.iter();
    rejections.all(|one| matches!(one, Rejection::MigrationLimit { .. }))
}

/// Why a VM cannot leave `node`, whatever the target.
pub(super) fn source_blocker(state: &State, guest: &Guest, node: NodeId) -> Option<Blocker> {
    let (code, cause, fix) = match guest.ownership.owner {
        Owner::Nobody if state.holds_lease(node) => return None,
        Owner::Nobody => (
            ErrorCode::NodeNotReady,
            "the node with its disks is down",
            "start the node",
        ),
        _ if health::hanging_pool(state, guest, PoolKind::Local)
            .is_some_and(|pool| !health::has_healthy_replicas(state, guest, pool)) =>
        {
            (
                ErrorCode::Disk,
                "its pool is hanging, and no healthy node has a replica of its disks",
                "repair the pool's disk",
            )
        }
        _ if health::hanging_pool(state, guest, PoolKind::Shared).is_some() => (
            ErrorCode::Disk,
            "its shared pool is hanging on this node",
            "repair the pool, or power the node off",
        ),
        _ if moves(guest) => return None,
        _ => (
            ErrorCode::WrongState,
            "it has not been reported as running",
            "wait for its node to report its state, or stop the VM",
        ),
    };
    let message = format!("cannot migrate VM {}: {cause}", guest.meta.name);
    Some(Blocker {
        guest: guest.id,
        error: CodedError::new(code, message).with_fix(fix),
    })
}

/// A drain's plan, and what has to change in it.
struct Changes<'a> {
    before: Option<&'a DrainPlan>,
    places: BTreeMap<GuestId, usize>,
    after: Option<DrainPlan>,
}

impl<'a> Changes<'a> {
    fn new(before: Option<&'a DrainPlan>) -> Self {
        let moves = before.into_iter().flat_map(|plan| &plan.moves);
        Self {
            before,
            places: moves.enumerate().map(|(at, one)| (one.guest, at)).collect(),
            after: None,
        }
    }

    fn target_of(&self, guest: GuestId) -> Option<NodeId> {
        let place = *self.places.get(&guest)?;
        Some(self.before?.moves.get(place)?.target)
    }

    /// Adds a guest, unless the plan is full.
    fn add(&mut self, guest: GuestId, target: NodeId) -> bool {
        let Some(before) = self.before else {
            return false;
        };
        let known = self.after.as_ref().unwrap_or(before);
        let has_room = known.moves.len() < limits::MAX_PLANNED_MOVES;
        if has_room {
            let plan = self.after.get_or_insert_with(|| before.clone());
            plan.moves.push(PlannedMove {
                guest,
                target,
                epoch: None,
                departure: None,
            });
        }
        has_room
    }

    fn depart(&mut self, guest: GuestId, target: NodeId, because: &[Rejection]) {
        let (Some(before), Some(place)) = (self.before, self.places.get(&guest)) else {
            return;
        };
        let plan = self.after.get_or_insert_with(|| before.clone());
        let mut reason = Rejection::join(because);
        let end = reason.floor_char_boundary(limits::MAX_DEPARTURE_BYTES);
        reason.truncate(end);
        let one = &mut plan.moves[*place];
        one.departure = Some(Departure {
            planned: one
                .departure
                .as_ref()
                .map_or(one.target, |first| first.planned),
            reason,
        });
        one.target = target;
    }
}

pub(super) fn owned_by(guest: &Guest, node: NodeId) -> bool {
    matches!(guest.ownership.owner, Owner::Node { node: owner, .. } if owner == node)
}

/// Whether a guest is known to run, so that it can be migrated.
pub(super) const fn moves(guest: &Guest) -> bool {
    is_active(&guest.observed.state)
}

impl Step {
    /// The command that starts this migration.
    #[must_use]
    pub fn to_migration(
        self,
        migration: MigrationId,
        reason: MigrationReason,
        terms: Terms,
    ) -> MigrationCommand {
        MigrationCommand::Prepare {
            migration,
            guest: self.guest,
            target: self.node,
            reason,
            terms,
            expected: Some(self.expected),
        }
    }
}
