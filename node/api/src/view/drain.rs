//! Drains: their plans, and the way back.

use std::collections::BTreeMap;

use godwit_control_plane::plan::{self, Evacuation, Return};
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::state::State;
use godwit_migration::forecast::image_copy_time;
use godwit_proto::api::{
    Blocker, DrainPlan, DrainStep, DrainVolume, GuestUsage, Restore, ReturnState, Returning,
    Survival, VolumeBlocker,
};
use godwit_proto::cluster;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

use super::super::cluster::ClusterStatus;
use super::super::drain_warnings::{
    blocked_warnings, moves_vote, standby_warnings, volume_warnings, warnings,
};
use super::super::forecast::{PastMoves, together};
use super::{named_guest, named_node, named_volume};

/// The most guests without a place that are named.
const MAX_NAMED: usize = 64;

/// `usage` has what the node's guests use, by id.
pub(in super::super) fn drain_plan(
    state: &State,
    status: &ClusterStatus,
    node: NodeId,
    planned: &Evacuation,
    id: String,
    (usage, space): (&BTreeMap<String, GuestUsage>, &Space),
    move_replicas: bool,
) -> DrainPlan {
    let past = PastMoves::of(state);
    let switches_over = |id| {
        let vm = state.guest(id);
        vm.is_some_and(|vm| plan::switchover_target(state, vm).is_some())
    };
    let steps = planned.moves.iter().map(|one| {
        let vm = state.guest(one.guest);
        let memory_bytes = vm.map_or(0, |vm| vm.template.memory_bytes);
        let disk_bytes = vm.map_or(0, |vm| space.bytes_to_copy(state, vm, one.target));
        let image_bytes = vm.map_or(0, |vm| space.bytes_from_images(state, vm, one.target));
        let usage = usage.get(&one.guest.to_string());
        let written = usage.and_then(|usage| usage.dirty_bytes_per_second);
        let disk_writes = usage.and_then(|usage| usage.written_bytes_per_second);
        let past = past.like(vm.is_some_and(|vm| state.is_prepared_for(vm, one.target)));
        let forecast = |from_image| {
            let disks = (
                disk_bytes.saturating_sub(from_image),
                disk_writes.unwrap_or(0),
            );
            let mut forecast = past.forecast(
                (one.guest, memory_bytes),
                disks,
                (node, one.target),
                written,
            )?;
            forecast.total_ms += image_copy_time(from_image).as_secs_f64() * 1e3;
            Some(forecast)
        };
        DrainStep {
            guest: named_guest(state, one.guest),
            memory_bytes,
            offline: one.offline,
            switchover: switches_over(one.guest),
            target: named_node(state, one.target),
            reasons: vec![one.reason.clone()],
            forecast: forecast(0)
                .zip(forecast(image_bytes))
                // As in the forecast of one VM, the image is never assumed to be slower than the link.
                .map(|(full, reduced)| {
                    if reduced.total_ms < full.total_ms {
                        reduced
                    } else {
                        full
                    }
                })
                .filter(|_| !one.offline && !switches_over(one.guest)),
        }
    });
    let steps: Vec<DrainStep> = steps.collect();
    let totals = steps
        .iter()
        .filter(|step| !step.switchover)
        .map(|step| step.forecast.as_ref().map(|forecast| forecast.total_ms));
    let volumes = planned.volumes.iter().map(|one| DrainVolume {
        volume: named_volume(state, one.volume),
        effect: one.effect,
        last_copy: one.is_last_copy,
        failure: one.blocker.as_ref().map(Into::into),
    });
    let mut volumes: Vec<_> = volumes.collect();
    volumes.sort_by(|a, b| a.volume.name.cmp(&b.volume.name));
    DrainPlan {
        revision: state.revision().get(),
        node: named_node(state, node),
        id,
        total_ms: together(totals, state.settings().migrations_per_node),
        steps,
        blocked: blockers(state, &planned.blocked),
        moves_vote: moves_vote(state, status, node),
        stopped_guests: state.stopped_on(node).len() as u64,
        warnings: [
            warnings(state, status, node),
            blocked_warnings(state, node, planned),
            standby_warnings(state, node, planned),
            volume_warnings(state, node, &planned.volumes),
        ]
        .concat(),
        volumes,
        after: survival(state, &planned.after),
        refused: plan::check_room_to_drain(state, node, move_replicas)
            .err()
            .map(|error| (&error).into()),
    }
}

pub(in super::super) fn blockers(state: &State, blockers: &[cluster::Blocker]) -> Vec<Blocker> {
    let blockers = blockers.iter().map(|blocker| Blocker {
        guest: named_guest(state, blocker.guest),
        failure: (&blocker.error).into(),
    });
    blockers.collect()
}

pub(super) fn volume_blockers(
    state: &State,
    blockers: &[cluster::VolumeBlocker],
) -> Vec<VolumeBlocker> {
    let blockers = blockers.iter().map(|blocker| VolumeBlocker {
        volume: named_volume(state, blocker.volume),
        failure: (&blocker.error).into(),
    });
    blockers.collect()
}

pub(in super::super) fn survival(state: &State, survival: &plan::Survival) -> Survival {
    let homeless = survival.homeless.iter().take(MAX_NAMED);
    Survival {
        survives_loss: survival.survives(),
        worst: survival.worst.map(|node| named_node(state, node)),
        homeless: homeless.map(|guest| named_guest(state, *guest)).collect(),
        missing_bytes: survival.missing_bytes,
        waiting: survival.waiting.len() as u64,
        summary: Some(crate::node_loss::capacity_summary(state, survival)),
    }
}

/// How the guests stand that `plan` calls back.
pub(in super::super) fn returns(
    state: &State,
    space: &Space,
    plan: &cluster::DrainPlan,
) -> Restore {
    let guests = plan::returns(state, space, plan)
        .into_iter()
        .map(|(guest, standing)| {
            let skipped = state.guest(guest).filter(|_| standing == Return::Elsewhere);
            let skip_reason = skipped.map(|found| state.skip_reason(plan.node, found));
            let guest = named_guest(state, guest);
            let (state, failure) = match standing {
                Return::Home => (ReturnState::Home, None),
                Return::Moving => (ReturnState::Moving, None),
                Return::Waiting => (ReturnState::Waiting, None),
                Return::Elsewhere => (ReturnState::Elsewhere, None),
                Return::Held(rejections) => {
                    let text = format!("VM {} cannot migrate back yet", guest.name);
                    let mut error = CodedError::new(ErrorCode::Unschedulable, text);
                    error.causes = rejections.iter().map(ToString::to_string).collect();
                    (ReturnState::Held, Some((&error).into()))
                }
            };
            Returning {
                guest,
                state,
                failure,
                skip_reason,
            }
        });
    Restore {
        revision: state.revision().get(),
        node: named_node(state, plan.node),
        guests: guests.collect(),
    }
}
