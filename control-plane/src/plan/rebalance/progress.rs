//! Decides which migrations of a rebalance start next.

use godwit_proto::cluster::{
    Guest, Migration, MigrationCommand, MigrationReason, MoveOutcome, Rebalance, RebalanceMove,
    RunIntent,
};
use godwit_proto::id::GuestId;
use godwit_proto::migrate::Terms;

use super::super::Draft;
use super::super::drain::{is_only_busy, moves, owned_by};
use crate::scheduler::{Rejection, Space, has_local_volumes};
use crate::state::{State, VmAction, rebalance_migration_id};

/// One round of a rebalance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// The migrations to start.
    pub start: Vec<(GuestId, MigrationCommand)>,
    /// The VMs that can no longer migrate as planned, with the reasons.
    pub skip: Vec<(GuestId, String)>,
}

/// The next round. While `space` is being measured, VMs with local volumes wait.
#[must_use]
pub fn round(state: &State, space: Option<&Space>, rebalance: &Rebalance) -> Round {
    let mut draft = Draft::with_space(state, space.unwrap_or(&Space::default()));
    let mut round = Round::default();
    // An earlier migration may free what a later one needs, so only the first pending one fails for lack of capacity.
    let mut is_first = true;
    for one in rebalance
        .moves
        .iter()
        .filter(|one| one.outcome == MoveOutcome::Pending)
    {
        let id = rebalance_migration_id(rebalance.id, one.guest);
        if state.migration(id).is_none() {
            match check(&draft, one, space.is_some(), is_first) {
                Ok(None) => {}
                Ok(Some(guest)) => {
                    draft.migrate(guest, one.target);
                    let step = draft
                        .plan
                        .steps
                        .last()
                        .expect("a VM with an owner gets a step");
                    let prepare =
                        step.to_migration(id, MigrationReason::Rebalance, Terms::default());
                    round
                        .start
                        .push((one.guest, state.with_own_volumes(one.guest, prepare)));
                }
                Err(reason) => {
                    round.skip.push((one.guest, reason));
                    continue;
                }
            }
        }
        is_first = false;
    }
    round
}

/// The VM if its migration can start now, `None` if it must wait, or why it is impossible.
fn check<'a>(
    draft: &Draft<'a>,
    one: &RebalanceMove,
    has_space: bool,
    is_first: bool,
) -> Result<Option<&'a Guest>, String> {
    let state = draft.state;
    let migration = state
        .guest(one.guest)
        .and_then(|guest| state.migration_of(guest));
    if migration.is_some_and(Migration::is_in_place) {
        return Ok(None);
    }
    let is_there =
        |guest: &&_| owned_by(guest, one.source) && moves(guest) && state.holds_lease(one.source);
    let guest = state.guest(one.guest).filter(is_there);
    let guest = guest.filter(|guest| guest.intent == RunIntent::Running);
    let guest = guest.ok_or("the VM is no longer running on its node")?;
    if guest.tuning.pinned {
        return Err("the VM was pinned".into());
    }
    match state.conflict(guest, VmAction::Rebalance) {
        None => {}
        Some(conflict) if conflict.activity.is_brief() => return Ok(None),
        // The plan would be outdated by the time that it ends.
        Some(conflict) => {
            return Err(state
                .rejection(guest, VmAction::Rebalance, conflict)
                .to_string());
        }
    }
    if !has_space && has_local_volumes(state, guest) {
        return Ok(None);
    }
    // The state would reject the migration for as long as that lasts.
    state
        .check_replicas_can_migrate(guest, one.target)
        .map_err(|refusal| refusal.to_string())?;
    match draft.refusal(guest, one.target) {
        None => Ok(draft.may_migrate_from(one.source).then_some(guest)),
        Some(rejections) if !is_first || is_only_busy(&rejections) => Ok(None),
        Some(rejections) => {
            let reasons = Rejection::join(&rejections);
            Err(format!("the target cannot take the VM: {reasons}"))
        }
    }
}
