//! Chooses what a preparation copies.

use std::collections::BTreeSet;

use godwit_proto::cluster::{Guest, Roll};
use godwit_proto::id::{GuestId, NodeId};

use super::{evacuate, switchover_target};
use crate::scheduler::Space;
use crate::state::State;

/// The migrations that a drain of `node` would make now.
#[must_use]
pub fn prepared_moves(state: &State, space: &Space, node: NodeId) -> Vec<(GuestId, NodeId)> {
    let moves = evacuate(state, space, node, false).moves.into_iter();
    let migrations = moves.filter(|one| {
        let guest = state.guest(one.guest);
        guest.is_some_and(|guest| switchover_target(state, guest).is_none())
    });
    migrations.map(|one| (one.guest, one.target)).collect()
}

/// As [`prepared_moves`], while the current batch of `roll` is still away.
#[must_use]
pub fn prepared_moves_of_roll(
    state: &State,
    space: &Space,
    roll: &Roll,
    node: NodeId,
) -> Vec<(GuestId, NodeId)> {
    let away = roll.batch().flat_map(|one| state.vms_away(one.id));
    let returning = BTreeSet::from_iter(away.map(|guest| guest.id));
    // The replica on a node that returns meanwhile makes a new one unnecessary.
    let adds_third_copy = |guest: &Guest, target| {
        let mut volumes = state.replicated_volumes(guest);
        volumes.any(|(_, found)| found.wanted > 1 && found.on(target).is_none())
    };
    let batch_of = |id| Some(roll.nodes.iter().find(|one| one.id == id)?.batch);
    let mut moves = prepared_moves(state, space, node);
    moves.retain(|&(id, target)| {
        !returning.contains(&id)
            && batch_of(target) != batch_of(node)
            && state.guest(id).is_some_and(|guest| {
                guest.ownership.hosts().next().is_some() && !adds_third_copy(guest, target)
            })
    });
    moves
}
