//! Carries out the rebalance that is running.

use godwit_proto::cluster::{Command, MoveOutcome, OperationState, Rebalance, RebalanceCommand};

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::plan::rebalance::round;
use crate::scheduler::has_local_volumes;
use crate::state::State;

impl Controller {
    pub(super) fn rebalance(&mut self, tick: &mut Tick<'_>) {
        let state = tick.state;
        let Some(rebalance) = running(state) else {
            return;
        };
        let round = round(state, self.space.as_ref(), rebalance);
        for (guest, prepare) in round.start {
            self.propose(tick, Subject::Guest(guest), Command::Migration(prepare));
        }
        if !round.skip.is_empty() {
            let skip = Command::Rebalance(RebalanceCommand::Skip(rebalance.id, round.skip));
            self.propose(tick, Subject::Rebalance(rebalance.id), skip);
        }
    }
}

/// Whether a rebalance has yet to migrate a VM with local volumes.
pub(super) fn needs_space(state: &State) -> bool {
    let moves = running(state)
        .into_iter()
        .flat_map(|rebalance| &rebalance.moves);
    let pending = moves.filter(|one| one.outcome == MoveOutcome::Pending);
    pending
        .filter_map(|one| state.guest(one.guest))
        .any(|guest| has_local_volumes(state, guest))
}

fn running(state: &State) -> Option<&Rebalance> {
    state
        .active_rebalance()
        .filter(|rebalance| rebalance.state == OperationState::Running)
}
