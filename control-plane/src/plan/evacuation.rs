//! The whole drain of a node, planned before it begins: where each guest goes and why, what has no place, and what the
//! cluster could still lose afterwards.

use std::collections::BTreeMap;

use godwit_proto::cluster::{Blocker, Guest, Owner, RunIntent, Volume, limits};
use godwit_proto::id::{GuestId, NodeId};

use super::Draft;
use super::drain::{of_node, source_blocker};
use super::drained_volumes::{DrainedVolume, drained_volumes};
use super::horizon::Horizon;
use super::node_loss::{Survival, survival_with};
use super::standby::switchover_target;
use crate::scheduler::{NodeVerdict, Purpose, Rejection, Space, Verdict, explain};
use crate::state::{State, truncate_error};
use crate::volumes::{shares_blocks, siblings};

/// What the drain of a node would do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evacuation {
    /// The guests that move, in this order.
    pub moves: Vec<Evacuated>,
    /// Guests that have no other place, with the reason.
    pub blocked: Vec<Blocker>,
    /// Those of them that lack only space, which sharing may free (REP-35).
    pub may_fit: Vec<GuestId>,
    /// What the cluster could lose while the node is empty.
    pub after: Survival,
    /// The volumes with a replica on the node.
    pub volumes: Vec<DrainedVolume>,
}

/// The place of one guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evacuated {
    /// The guest.
    pub guest: GuestId,
    /// Whether it is stopped. Stopped VMs come last, so leaving them out changes no other step.
    pub offline: bool,
    /// The node that it goes to.
    pub target: NodeId,
    /// Why it goes there rather than elsewhere, for people. Empty if the reasons were not asked for.
    pub reason: String,
}

/// Plans the drain of a node: the largest guests first, as long as there is room. With `reasons` the choice of each node is
/// explained, which takes much longer.
#[must_use]
pub fn evacuate(state: &State, space: &Space, node: NodeId, reasons: bool) -> Evacuation {
    evacuate_with(state, space, node, reasons, false)
}

/// As [`evacuate`], for a drain that may also move the node's replicas.
#[must_use]
pub fn evacuate_with(
    state: &State,
    space: &Space,
    node: NodeId,
    reasons: bool,
    move_replicas: bool,
) -> Evacuation {
    let mut draft = Draft::with_space(state, space);
    draft.inventory.close(node);
    draft.inventory.unlimited();
    let (mut planned, mut may_fit) = (Vec::new(), Vec::new());
    let mut moved = BTreeMap::new();
    let mut guests = of_node(state, node);
    if state.supports_offline_migration() {
        guests.extend(state.stopped_on(node));
    }
    for guest in guests {
        if planned.len() == limits::MAX_PLANNED_MOVES {
            break;
        }
        let migration = match guest.ownership.owner {
            Owner::Moving(handoff) => state.migration(handoff.migration),
            _ => state.offline_migration_of(guest.id),
        };
        let offline = guest.ownership.owner == Owner::Nobody;
        if let Some(migration) = migration.filter(|found| !found.is_in_place()) {
            if migration.source == node {
                planned.push(Evacuated {
                    guest: guest.id,
                    offline,
                    target: migration.target,
                    reason: "already migrating to this node".into(),
                });
            }
            continue;
        }
        if !offline && guest.intent == RunIntent::Stopped {
            continue;
        }
        if let Some(blocker) = source_blocker(state, guest, node) {
            draft.plan.blocked.push(blocker);
            continue;
        }
        let standby = switchover_target(state, guest);
        let Some(target) = standby.or_else(|| draft.target(guest)) else {
            draft.block(guest, guest, Purpose::Move);
            may_fit.extend(note_sharing(state, &mut draft, guest, node).then_some(guest.id));
            continue;
        };
        let reason = match reasons {
            true if standby.is_some() => "it switches over to its standby".into(),
            true if state.is_prepared_for(guest, target) => "prepared".into(),
            true if state.prepared_target(guest) == Some(target) => "being prepared".into(),
            true => explain(state, &draft.inventory, guest, Purpose::Move).why_chosen(),
            false => String::new(),
        };
        draft.take_space(guest, target);
        if !offline {
            let settled = draft.inventory.reassign(Some(guest), guest, target);
            moved.insert(guest.id, settled);
        }
        planned.push(Evacuated {
            guest: guest.id,
            offline,
            target,
            reason,
        });
    }
    draft.plan.blocked.truncate(limits::MAX_BLOCKERS);
    let horizon = Horizon {
        drained: Some(node),
        is_settled: move_replicas,
        moves_replicas: move_replicas,
    };
    let after = survival_with(state, &draft.inventory, &moved, horizon);
    Evacuation {
        volumes: drained_volumes(state, space, node, &planned, move_replicas),
        moves: planned,
        blocked: draft.plan.blocked,
        may_fit,
        after,
    }
}

/// A plan cannot know how many blocks a VM's disks will share on the target (REP-35), so their lack of space is not certain.
/// Returns whether that applies to the VM that was blocked last.
fn note_sharing(state: &State, draft: &mut Draft<'_>, guest: &Guest, node: NodeId) -> bool {
    let lacks_only_space = |found: &NodeVerdict| {
        let may_share = |volume: &Volume| {
            shares_blocks(state, found.node, volume.pool)
                && !siblings(state, volume, node, volume.pool).is_empty()
        };
        matches!(&found.verdict, Verdict::Rejected(all) if all.iter().all(|one| matches!(one, Rejection::PoolSpace { .. })))
            && state
                .replicated_volumes(guest)
                .any(|(volume, _)| may_share(volume))
    };
    if let Some(blocker) = draft
        .plan
        .blocked
        .last_mut()
        .filter(|one| one.guest == guest.id)
        && explain(state, &draft.inventory, guest, Purpose::Move)
            .nodes
            .iter()
            .any(lacks_only_space)
    {
        let mut error = blocker.error.clone();
        error.message = format!(
            "it may fit once related disks share their blocks on the target; at full size, {}",
            error.message
        );
        blocker.error = truncate_error(error);
        return true;
    }
    false
}
