//! Rebalances and their plans.

use godwit_control_plane::plan::rebalance::Proposal;
use godwit_control_plane::state::{State, rebalance_migration_id};
use godwit_proto::api::{self, MoveState, RebalancePlan, SuggestedMove};
use godwit_proto::cluster::{MoveOutcome, OperationState, Rebalance};

use super::super::forecast::PastMoves;
use super::super::rebalancer::Figures;
use super::{named_guest, named_node};

pub(in super::super) fn rebalance_plan(figures: &Figures, proposal: Proposal) -> RebalancePlan {
    let Figures {
        state,
        space,
        loads,
    } = figures;
    let past = PastMoves::of(state).like(false);
    let moves = proposal.moves.into_iter().filter_map(|one| {
        let (guest, load) = (state.guest(one.guest)?, loads.guest(one.guest));
        let memory_bytes = load.map_or(guest.template.memory_bytes, |load| load.resident_bytes);
        let disk_bytes = space.bytes_to_copy(state, guest, one.target);
        let dirty = load.map(|load| load.dirty_bytes_per_second);
        Some(SuggestedMove {
            guest: named_guest(state, one.guest),
            source: named_node(state, one.source),
            target: named_node(state, one.target),
            reason: one.reason,
            detail: one.detail,
            expected_gain_permille: one.expected_gain,
            bytes: memory_bytes.saturating_add(disk_bytes),
            forecast: past.forecast(
                (one.guest, memory_bytes),
                // The load figures have no disk write rate.
                (disk_bytes, 0),
                (one.source, one.target),
                dirty,
            ),
        })
    });
    RebalancePlan {
        moves: moves.collect(),
        notes: proposal.notes,
    }
}

pub(in super::super) fn rebalance(state: &State, rebalance: &Rebalance) -> api::Rebalance {
    let moves = rebalance.moves.iter().map(|one| {
        let has_started = || {
            state
                .migration(rebalance_migration_id(rebalance.id, one.guest))
                .is_some()
        };
        let (progress, error) = match &one.outcome {
            MoveOutcome::Pending if has_started() => (MoveState::Migrating, None),
            MoveOutcome::Pending => (MoveState::Waiting, None),
            MoveOutcome::Migrated => (MoveState::Migrated, None),
            MoveOutcome::Failed(reason) => (MoveState::Failed, Some(reason.clone())),
        };
        api::RebalanceMove {
            guest: named_guest(state, one.guest),
            source: named_node(state, one.source),
            target: named_node(state, one.target),
            reason: one.reason,
            detail: one.detail.clone(),
            expected_gain_permille: one.expected_gain,
            actual_gain_permille: one.actual_gain,
            state: progress,
            error,
        }
    });
    api::Rebalance {
        id: rebalance.id.to_string(),
        name: rebalance.meta.name.clone(),
        revision: rebalance.meta.revision.get(),
        created: rebalance.meta.created.into(),
        ended: rebalance.ended().map(Into::into),
        automatic: rebalance.automatic,
        state: match rebalance.state {
            OperationState::Running => api::OperationState::Running,
            OperationState::Paused => api::OperationState::Paused,
            OperationState::Done { .. } => api::OperationState::Done,
            OperationState::Aborted { .. } => api::OperationState::Aborted,
        },
        moves: moves.collect(),
    }
}
