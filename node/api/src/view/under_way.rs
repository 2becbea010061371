//! Migrations and operations.

use std::collections::BTreeMap;

use godwit_control_plane::state::State;
use godwit_proto::api;
use godwit_proto::cluster::{
    Migration, MigrationPhase, MigrationReason, Operation, OperationKind, OperationState,
    PlannedMove,
};

use serde::Deserialize;

use super::drain::blockers;
use super::{named_guest, named_node};

pub(in super::super) fn migration(state: &State, migration: &Migration) -> api::Migration {
    let (phase, ended, failure) = match &migration.phase {
        MigrationPhase::Prepared => (api::MigrationPhase::Prepared, None, None),
        MigrationPhase::WindowOpen => (api::MigrationPhase::WindowOpen, None, None),
        MigrationPhase::Completed { at } => (api::MigrationPhase::Completed, Some(*at), None),
        MigrationPhase::Aborted { at, error } => {
            (api::MigrationPhase::Aborted, Some(*at), Some(error))
        }
    };
    let figures = migration.receipt.as_deref().map(figures);
    let figures = figures.unwrap_or_default();
    api::Migration {
        id: migration.id.to_string(),
        name: migration.meta.name.clone(),
        revision: migration.meta.revision.get(),
        created: migration.meta.created.into(),
        guest: named_guest(state, migration.guest),
        source: named_node(state, migration.source),
        epoch: migration.epoch.get(),
        target: named_node(state, migration.target),
        successor: migration.successor.get(),
        terms: godwit_proto::migrate::Terms {
            urgent: false,
            transport: None,
            ..migration.terms.clone()
        },
        urgent: migration.terms.urgent,
        transport: migration.terms.transport,
        reason: match &migration.reason {
            MigrationReason::Asked => api::Reason::Asked,
            MigrationReason::Rebalance
            | MigrationReason::HostFault
            | MigrationReason::PlacementRule => api::Reason::Rebalance,
            MigrationReason::Drain(operation) => api::Reason::Drain {
                operation: operation.to_string(),
            },
        },
        repairs: match migration.reason {
            MigrationReason::HostFault => Some(api::RepairCause::HostFault),
            MigrationReason::PlacementRule => Some(api::RepairCause::PlacementRule),
            _ => None,
        },
        asked_by: migration.asked_by.clone(),
        phase,
        disk_copy: super::disk_copy(state, migration),
        ended: ended.map(Into::into),
        failure: failure.map(Into::into),
        has_receipt: migration.receipt.is_some(),
        blackout_ms: figures.blackout.map(|blackout| blackout.total_ms),
        sent_bytes: figures.bytes.map(|bytes| bytes.values().sum()),
        memory_follows: migration.memory_follows,
        offline: migration.offline,
    }
}

/// What lists show of a receipt.
#[derive(Default, Deserialize)]
struct Figures {
    blackout: Option<Blackout>,
    /// By kind of page data.
    bytes: Option<BTreeMap<String, u64>>,
}

#[derive(Deserialize)]
struct Blackout {
    total_ms: f64,
}

/// Reads a receipt, which comes from another node and may be of another build: what it does not tell is left out.
fn figures(receipt: &str) -> Figures {
    serde_json::from_str(receipt).unwrap_or_default()
}

pub(in super::super) fn operation(state: &State, operation: &Operation) -> api::Operation {
    let OperationKind::Drain { node } = operation.kind;
    let (progress, ended, reason) = match &operation.state {
        OperationState::Running => (api::OperationState::Running, None, None),
        OperationState::Paused => (api::OperationState::Paused, None, None),
        OperationState::Done { at } => (api::OperationState::Done, Some(*at), None),
        OperationState::Aborted { at, reason } => (
            api::OperationState::Aborted,
            Some(*at),
            Some(reason.clone()),
        ),
    };
    let plan = state.plan_of(operation.id);
    let moves = plan.map_or(&[][..], |plan| plan.moves.as_slice());
    let is_there = |one: &PlannedMove| {
        let guest = state.guest(one.guest);
        guest.is_some_and(|guest| {
            let disks = || state.volume_node(guest).filter(|_| operation.stopped_vms);
            guest.ownership.hosts().next().or_else(disks) == Some(node)
        })
    };
    let moved = moves.iter().filter(|one| !is_there(one)).count() as u64;
    let left = match operation.state.is_finished() {
        true => moves.len() as u64 - moved,
        false => (state.guests_on(node).count() + state.stopped_to_drain(node).len()) as u64,
    };
    let departures = moves.iter().filter_map(|one| {
        let departure = one.departure.as_ref()?;
        Some(api::Departure {
            guest: named_guest(state, one.guest),
            planned: named_node(state, departure.planned),
            target: named_node(state, one.target),
            reason: departure.reason.clone(),
        })
    });
    api::Operation {
        id: operation.id.to_string(),
        name: operation.meta.name.clone(),
        revision: operation.meta.revision.get(),
        created: operation.meta.created.into(),
        kind: "drain".into(),
        node: named_node(state, node),
        state: progress,
        ended: ended.map(Into::into),
        reason,
        blockers: blockers(state, &operation.blockers),
        guests_total: plan.map(|_| moved + left),
        guests_moved: plan.map(|_| moved),
        departures: departures.collect(),
        replicas_left: (operation.move_replicas && !operation.state.is_finished())
            .then(|| state.volumes_on(node).count() as u64),
        volume_blockers: super::drain::volume_blockers(state, &operation.volume_blockers),
        stop_blocked_seconds: state.stop_blocked_s(operation),
    }
}
