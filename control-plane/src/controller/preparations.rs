//! Lets preparations expire, and prepares the next batch of a roll.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::{Preparation, PreparationChange, Roll, RollStep};
use godwit_proto::id::{NodeId, Timestamp};

use super::in_flight::Subject;
use super::{Controller, Tick};
use crate::plan::prepared_moves_of_roll;
use crate::state::{State, millis_between, prepare_drain};

/// When each preparation expires, in the log's time and in the leader's. The former advances only with entries.
#[derive(Clone, Debug, Default)]
pub(super) struct Expiries {
    deadlines: BTreeMap<NodeId, (Timestamp, Duration)>,
    pub(super) wake_at: Option<Duration>,
}

impl Controller {
    pub(super) fn prepare_drains(&mut self, tick: &mut Tick<'_>) {
        let (now, state) = (tick.now, tick.state);
        let before = std::mem::take(&mut self.expiries).deadlines;
        for (node, found) in state.preparations() {
            let known = before.get(&node).filter(|(at, _)| *at == found.expires);
            let left = Duration::from_millis(millis_between(state.now(), found.expires));
            let deadline = known.map_or(now + left, |(_, deadline)| *deadline);
            self.expiries
                .deadlines
                .insert(node, (found.expires, deadline));
            if now >= deadline {
                let expire = prepare_drain(node, PreparationChange::Expire(found.expires));
                self.propose(tick, Subject::Node(node), expire);
            }
        }
        let deadlines = self.expiries.deadlines.values().map(|(_, at)| *at);
        self.expiries.wake_at = deadlines.filter(|at| *at > now).min();

        // One at a time, so that each plan counts the space of the previous one's first copy.
        if let (Some((roll, node)), Some(space)) = (next_of_roll(state), &self.space) {
            let start = PreparationChange::Start {
                bandwidth: Preparation::DEFAULT_BANDWIDTH,
                lifetime_s: Preparation::DEFAULT_LIFETIME_S,
                roll: Some(roll.id),
                moves: prepared_moves_of_roll(state, space, roll, node),
            };
            self.propose(tick, Subject::Node(node), prepare_drain(node, start));
        }
    }
}

/// A node of a roll's next batch that has yet to be prepared, while the current batch is in maintenance.
pub(super) fn next_of_roll(state: &State) -> Option<(&Roll, NodeId)> {
    let roll = state
        .active_roll()
        .filter(|roll| state.has_level_5() && !roll.options.is_upgrade && roll.error.is_none())?;
    let waiting = RollStep::Drained..RollStep::Restoring;
    if !roll.batch().all(|one| waiting.contains(&one.step)) {
        return None;
    }
    let current = roll.batch().next()?.batch;
    let later = roll.nodes.iter().filter(|one| one.batch > current);
    let next = later.clone().map(|one| one.batch).min()?;
    let mut nodes = later
        .filter(|one| one.batch == next)
        .filter_map(|one| state.node(one.id));
    let node = nodes.find(|node| {
        // One that a user has begun stays as it is, and one that a user has canceled stays canceled.
        let is_new = |last: &Preparation| last.end.is_some() && last.roll != Some(roll.id);
        node.preparation.as_deref().is_none_or(is_new)
            && state.holds_lease(node.id)
            && !state.is_drained(node.id)
            && state.guests_on(node.id).next().is_some()
    })?;
    Some((roll, node.id))
}
