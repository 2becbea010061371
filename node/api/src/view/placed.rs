//! Why guests are where they are: the last start, restart or move that the cluster remembers.

use std::collections::BTreeMap;

use godwit_control_plane::state::State;
use godwit_proto::api::Placed;
use godwit_proto::cluster::{EventKind, Guest, Migration, MigrationPhase, MigrationReason, limits};
use godwit_proto::id::{GuestId, Timestamp};

use super::named_node;

/// What put guests where they are.
pub(super) struct Placements<'a> {
    state: &'a State,
    /// A guest that was started earlier may have been moved since.
    known_since: Timestamp,
    moves: BTreeMap<GuestId, &'a Migration>,
}

impl<'a> Placements<'a> {
    pub(super) fn of(state: &'a State) -> Self {
        let mut moves: BTreeMap<GuestId, &Migration> = BTreeMap::new();
        let mut oldest = Timestamp::from_millis(u64::MAX);
        for migration in state.migrations() {
            let MigrationPhase::Completed { at } = migration.phase else {
                continue;
            };
            oldest = oldest.min(at);
            let last = moves.entry(migration.guest).or_insert(migration);
            if last.successor < migration.successor {
                *last = migration;
            }
        }
        // Moves from before the oldest one are forgotten.
        let finished = state.migrations().filter(|one| one.phase.is_finished());
        let forgot_some = finished.count() >= limits::MAX_FINISHED_MIGRATIONS;
        let known_since = match forgot_some {
            true => oldest,
            false => Timestamp::from_millis(0),
        };
        Self {
            state,
            known_since,
            moves,
        }
    }

    /// Why the guest is on the node that owns it; `None` if it has none, or if that is forgotten.
    pub(super) fn placed(&self, guest: &Guest) -> Option<Placed> {
        let (_, epoch) = guest.ownership.runners().next()?;
        let moved = self.moves.get(&guest.id);
        let moved = moved.filter(|migration| migration.successor == epoch);
        let Some(migration) = moved else {
            let start = self.state.last_start(guest.id);
            let loss = guest.controls.standby.last_loss.as_ref();
            // The switchover of a drain has no such event.
            if let Some(loss) =
                loss.filter(|loss| loss.error.is_none() && loss.at >= self.known_since)
                && start.is_none_or(|event| event.at < loss.at)
            {
                let source = named_node(self.state, loss.node).name;
                return Some(Placed {
                    at: loss.at.into(),
                    actor: String::new(),
                    reasons: vec![format!("switched over from {source}, which was drained")],
                });
            }
            let event = start.filter(|event| event.at >= self.known_since)?;
            let took_over = loss.is_some_and(|loss| loss.error.is_none() && loss.at == event.at);
            let reason = match event.kind {
                EventKind::FailedOver if took_over => "its standby on this node took over",
                EventKind::FailedOver => "restarted on this node after its previous node failed",
                _ => "started on this node",
            };
            return Some(Placed {
                at: event.at.into(),
                actor: event.actor.clone(),
                reasons: vec![reason.into()],
            });
        };
        let MigrationPhase::Completed { at } = migration.phase else {
            return None;
        };
        let source = named_node(self.state, migration.source).name;
        let why = match migration.reason {
            MigrationReason::Asked => "",
            MigrationReason::Drain(_) => ", which was drained",
            MigrationReason::Rebalance => " to balance the load",
            MigrationReason::HostFault => ", where its network or storage had failed",
            MigrationReason::PlacementRule => " to satisfy a required placement rule",
        };
        let reason = match migration.is_in_place() {
            true => "was upgraded in place, and stayed on its node".into(),
            false => format!("migrated from node {source}{why}"),
        };
        Some(Placed {
            at: at.into(),
            actor: migration.asked_by.clone(),
            reasons: vec![reason],
        })
    }
}
