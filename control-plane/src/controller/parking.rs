//! Decides when a drain gives up on migrating a VM, and shuts it down (OPS-06).

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::{Blocker, Guest, GuestControl, ObjectRef, Operation, OperationKind};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::GuestId;

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::scheduler::Space;
use crate::state::{State, VmAction};
use crate::{commands, plan};

/// The number of failed migrations after which a VM is shut down.
pub(super) const MAX_FAILURES: u32 = 3;
/// How long a VM may have no target. Capacity may be about to become free.
const UNSCHEDULABLE_TIME: Duration = Duration::from_secs(10);
/// How long anything else may block it, such as a slow start.
const BLOCKED_TIME: Duration = Duration::from_secs(60);

impl Controller {
    /// `blocked` is from the drain's current round, and `failed` has the VMs with [`MAX_FAILURES`].
    pub(super) fn park_blocked(
        &mut self,
        tick: &mut Tick<'_>,
        drain: &Operation,
        (blocked, failed): (&[Blocker], Vec<GuestId>),
    ) {
        let (now, state) = (tick.now, tick.state);
        let before = self.blocked_since.remove(&drain.id).unwrap_or_default();
        if state.stop_blocked_s(drain).is_none() {
            return;
        }
        let OperationKind::Drain { node } = drain.kind;
        let has_no_target = |one: &Blocker| one.error.code() == ErrorCode::Unschedulable;
        // Unlike a round, this plan does not skip busy VMs or rule out busy targets.
        let unmeasured = Space::default();
        let measured = self.space.as_ref().unwrap_or(&unmeasured);
        let shared = measured.after_sharing(state);
        let space = shared.as_ref().unwrap_or(measured);
        let planned = plan::evacuate(state, space, node, false);
        let is_idle = state.inventory().migrations() == 0;
        let blocked = blocked.iter().filter(|one| is_idle || !has_no_target(one));
        let waits = blocked
            .chain(&planned.blocked)
            .map(|one| match has_no_target(one) {
                true => (one.guest, UNSCHEDULABLE_TIME),
                false => (one.guest, BLOCKED_TIME),
            });
        let waits: BTreeMap<_, _> = waits
            .chain(failed.into_iter().map(|guest| (guest, Duration::ZERO)))
            .collect();
        for (guest, wait) in waits {
            if state
                .guest(guest)
                .filter(|vm| !awaits_job(state, drain, vm))
                .and_then(|vm| state.grace_to_park(vm, node))
                .is_none()
            {
                continue;
            }
            let since = before.get(&guest).copied().unwrap_or(now);
            self.blocked_since
                .entry(drain.id)
                .or_default()
                .insert(guest, since);
            let due = since + wait;
            if now < due {
                self.tell_at = Some(self.tell_at.map_or(due, |at| at.min(due)));
                continue;
            }
            // With an expected revision, a stream of edits could keep the VM running.
            let park = commands::control(guest, GuestControl::Park(node));
            self.propose(tick, Subject::Guest(guest), park);
        }
    }
}

/// A shutdown waits for the same jobs as a migration (OPS-04).
fn awaits_job(state: &State, drain: &Operation, vm: &Guest) -> bool {
    let terms = state.plan_of(drain.id).map(|plan| &plan.terms);
    state
        .conflict(vm, VmAction::of_drain(vm, terms))
        .is_some_and(|found| matches!(found.subject, ObjectRef::Job(_)))
}
