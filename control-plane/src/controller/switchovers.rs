//! Moves the VMs of a drained node to their armed standbys (SBY-17).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use godwit_proto::cluster::{
    DrainPlan, GuestControl, Operation, OperationKind, RunIntent, StandbyChange, StandbyCommand,
    Switchover,
};
use godwit_proto::id::{GuestId, OperationId};

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::commands;
use crate::plan::switchover_target;
use crate::state::VmAction;

/// A VM that is still on its node after this time migrates instead.
const TIMEOUT: Duration = Duration::from_secs(10);

/// When each switchover of each drain times out. A VM has only one attempt, whichever standby it has later.
pub(super) type Deadlines = BTreeMap<OperationId, BTreeMap<GuestId, Duration>>;

impl Controller {
    /// Asks for the switchovers that are possible now. Returns the VMs that must not migrate meanwhile.
    pub(super) fn switch_over(
        &mut self,
        tick: &mut Tick<'_>,
        drain: &Operation,
        plan: Option<&DrainPlan>,
    ) -> BTreeSet<GuestId> {
        let (now, state) = (tick.now, tick.state);
        let OperationKind::Drain { node } = drain.kind;
        let terms = plan.map(|plan| &plan.terms);
        let mut switching = BTreeSet::new();
        // Only a migration can compare the memory and the disks.
        if terms.is_some_and(|terms| terms.verify) || !state.holds_lease(node) {
            return switching;
        }
        for guest in state.guests_on(node) {
            let (Some(target), Some(standby)) = (switchover_target(state, guest), guest.standby())
            else {
                continue;
            };
            let mut moves = plan.into_iter().flat_map(|plan| &plan.moves);
            let is_planned =
                plan.is_none() || moves.any(|one| (one.guest, one.target) == (guest.id, target));
            let is_free = state
                .conflict(guest, VmAction::of_drain(guest, terms))
                .is_none();
            if !is_planned || !is_free || guest.intent == RunIntent::Stopped {
                continue;
            }
            let deadlines = self.switchovers.entry(drain.id).or_default();
            let deadline = *deadlines.entry(guest.id).or_insert(now + TIMEOUT);
            if now >= deadline {
                continue;
            }
            self.tell_at = Some(self.tell_at.map_or(deadline, |at| at.min(deadline)));
            switching.insert(guest.id);
            if standby.switchover == Switchover::Available {
                let command = StandbyCommand {
                    epoch: standby.epoch,
                    node: target,
                    change: StandbyChange::SwitchOver,
                };
                let control = GuestControl::Standby(Box::new(command));
                self.propose(
                    tick,
                    Subject::Guest(guest.id),
                    commands::control(guest.id, control),
                );
            }
        }
        switching
    }
}
