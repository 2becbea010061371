//! Decides when the leader rebalances by itself.

use std::time::Duration;

use godwit_proto::cluster::{DrainWay, RebalanceMode};
use godwit_proto::id::Timestamp;

use super::super::{Return, returns};
use super::Request;
use crate::scheduler::Space;
use crate::state::State;

/// The label of the nodes that a roll has yet to complete.
pub const ROLL_LABEL: &str = "godwit.roll";

/// The time between two automatic plans.
#[must_use]
pub fn check_interval(state: &State) -> Duration {
    Duration::from_secs(
        (state.settings().rebalance.window_s / 3)
            .clamp(1, 100)
            .into(),
    )
}

/// The request for an automatic plan; `None` if none may start now. Maintenance comes first: it empties nodes on purpose.
#[must_use]
pub fn automatic_request(state: &State, now: Timestamp) -> Option<Request> {
    if state.settings().rebalance.mode != RebalanceMode::Auto || state.active_rebalance().is_some()
    {
        return None;
    }
    let restores = state
        .drain_plans()
        .filter(|(_, plan)| plan.way == DrainWay::Home);
    let mut returning = restores.flat_map(|(_, plan)| returns(state, &Space::default(), plan));
    let is_in_maintenance = state.operations().any(|drain| !drain.state.is_finished())
        || state
            .nodes()
            .any(|node| node.meta.labels.value(ROLL_LABEL).is_some())
        || state.active_roll().is_some()
        || returning.any(|(_, status)| matches!(status, Return::Waiting | Return::Moving));
    let max_moves = state.rebalance_allowance(now.as_millis());
    (!is_in_maintenance && max_moves > 0).then(|| Request {
        max_moves,
        ..Request::new(state, now)
    })
}
