//! The problems that follow from the cluster's state.

use std::collections::BTreeSet;

use godwit_proto::api::ProblemKind as Kind;
use godwit_proto::cluster::{
    EventKind, Guest, NodeState, ObjectRef, ObservedState, Operation, OperationKind,
    OperationState, Receiver, RunIntent, Volume,
};
use godwit_proto::id::{GuestId, Revision, Timestamp};

use super::{Problem, backups, health, hosts};
use crate::plan::Survival;
use crate::state::{State, is_active};

/// A failover is listed until the lost node is back, within these bounds. The lower one outlasts an election.
const MIN_FAILOVER_MS: u64 = 60_000;
const MAX_FAILOVER_MS: u64 = 3_600_000;

/// All problems, by key. The caller caches `survival` and `unprotected`, which are expensive.
#[must_use]
pub fn of_cluster(
    state: &State,
    now: Timestamp,
    survival: &Survival,
    unprotected: &[GuestId],
) -> Vec<Problem> {
    let lost = state.nodes().filter(|node| node.state == NodeState::Lost);
    let mut found: Vec<_> = lost
        .clone()
        .map(|node| Problem::of(Kind::NodeLost, node))
        .collect();
    let first_loss = lost
        .filter_map(|node| state.lease(node.id))
        .map(|lease| lease.meta.revision)
        .min();
    for vm in state.guests() {
        found.extend(outage(vm).or_else(|| left_off(state, vm)));
        if state.is_open_unconfirmed(vm) && !vm.template.networks.is_empty() {
            found.push(Problem::of(Kind::VmOpen, vm));
        }
        found.extend(failover(state, vm, now, first_loss));
        found.extend(health::disk_errors(state, vm, now));
    }
    found.extend(
        state
            .standby_guests()
            .filter_map(|vm| missing_standby(state, vm)),
    );
    // An HA pause is one problem, not one for each VM.
    let is_paused = state.ha_pause().is_some();
    let unprotected = unprotected
        .iter()
        .filter(|_| !is_paused)
        .filter_map(|id| state.guest(*id));
    found.extend(unprotected.map(|vm| Problem::of(Kind::VmUnprotected, vm)));
    found.extend(capacity(state, survival));
    found.extend(state.operations().filter_map(|drain| blocked(state, drain)));
    for volume in state.volumes().filter(|volume| !volume.erasing) {
        add_volume(state, volume, &mut found);
    }
    health::add(state, &mut found);
    hosts::add_pools(state, &mut found);
    hosts::add_certificates(state, now, &mut found);
    hosts::add_identities(state, now, &mut found);
    backups::add(state, now, &mut found);
    for receiver in state.objects::<Receiver>() {
        let error = receiver.error.as_deref();
        found
            .extend(error.map(|error| Problem::of(Kind::ReceiverFailing, receiver).because(error)));
    }
    found.retain(|problem| problem.key.kind.level() <= state.feature_level());
    found.sort_by(|a, b| a.key.cmp(&b.key));
    found.dedup_by(|a, b| a.key == b.key);
    found
}

fn outage(vm: &Guest) -> Option<Problem> {
    let (kind, detail) = match (&vm.observed.state, vm.intent) {
        (ObservedState::Failed(error), _) => (Kind::VmDown, error.message.as_str()),
        (ObservedState::Unknown, RunIntent::Running) => {
            (Kind::VmDown, "its node does not report on it")
        }
        (ObservedState::Stopped, RunIntent::Running) => (Kind::VmDown, "it is waiting to start"),
        _ => (
            Kind::VmStalled,
            vm.observed.stall.as_ref()?.details.as_str(),
        ),
    };
    Some(Problem::of(kind, vm).because(detail))
}

/// A VM that a drain has shut down, if its node is lost or the drain was aborted.
fn left_off(state: &State, vm: &Guest) -> Option<Problem> {
    let node = vm.controls.parked.filter(|parked| parked.restarts)?.node;
    if state.holds_lease(node) && state.is_drained(node) {
        return None;
    }
    let name = &state.node(node)?.meta.name;
    let detail = format!("a drain has shut it down until node {name} is uncordoned");
    Some(Problem::of(Kind::VmDown, vm).because(&detail))
}

/// It lasts through the attempts to seed one, or a VM whose attempts keep failing would never be reported.
fn missing_standby(state: &State, vm: &Guest) -> Option<Problem> {
    let is_running = vm.intent == RunIntent::Running && is_active(&vm.observed.state);
    if !is_running
        || state.ha_pause().is_some()
        || vm.standby().is_some_and(|standby| standby.is_armed)
    {
        return None;
    }
    let cause = state
        .standby_blocker(vm)
        .or_else(|| state.standby_failure(vm).cloned());
    let detail = cause.map_or_else(
        || "its standby is being seeded".into(),
        |error| error.to_string(),
    );
    Some(Problem::of(Kind::StandbyMissing, vm).because(&detail))
}

fn failover(
    state: &State,
    vm: &Guest,
    now: Timestamp,
    first_loss: Option<Revision>,
) -> Option<Problem> {
    let start = state
        .last_start(vm.id)
        .filter(|event| event.kind == EventKind::FailedOver)?;
    let listed_ms = match first_loss.is_some_and(|loss| loss < start.revision) {
        true => MAX_FAILOVER_MS,
        false => MIN_FAILOVER_MS,
    };
    // The event may have the time of a clock that was ahead.
    let age_ms = now.as_millis().abs_diff(start.at.as_millis());
    (age_ms < listed_ms).then(|| Problem::of(Kind::Failover, vm).because(&start.message))
}

fn capacity(state: &State, survival: &Survival) -> Option<Problem> {
    let worst = state.node(survival.worst.filter(|_| !survival.survives())?)?;
    let detail = format!(
        "{} of its VMs could not be restarted",
        survival.homeless.len()
    );
    // It stays the same problem when another node becomes the worst case.
    Some(
        Problem::new(
            Kind::NoFailoverCapacity,
            ObjectRef::Settings,
            &worst.meta.name,
        )
        .because(&detail),
    )
}

fn blocked(state: &State, drain: &Operation) -> Option<Problem> {
    let OperationKind::Drain { node } = drain.kind;
    let node = state
        .node(node)
        .filter(|_| matches!(drain.state, OperationState::Running))?;
    let error = drain.blockers.first().map(|blocker| &blocker.error);
    let error = error.or_else(|| drain.volume_blockers.first().map(|blocker| &blocker.error))?;
    Some(Problem::of(Kind::DrainBlocked, node).because(&error.message))
}

fn add_volume(state: &State, volume: &Volume, found: &mut Vec<Problem>) {
    let Some(replication) = volume.replication.as_deref() else {
        return;
    };
    let problem = |kind| Problem::of(kind, volume);
    if let Some(damage) = replication.damage {
        found.push(problem(Kind::VolumeDamaged).because(&format!(
            "no reachable replica had {} bytes intact when they were read",
            damage.bytes
        )));
    }
    if replication.has_dispute() {
        found.push(problem(Kind::ReplicasDiffer));
    }
    for replica in &replication.replicas {
        let is_detached = replica.id == replication.writer.replica && !replica.is_in_sync();
        let cause = replica.problem.as_ref().map(|problem| &problem.reason);
        // The problem must not end just because the VM has left.
        let has_fault = || crate::health::pool_fault(state, replica.node, replica.pool).is_some();
        let is_unusable = is_detached || !replica.is_in_sync() && has_fault();
        let cause = cause.or(replica.error.as_ref().filter(|_| is_unusable));
        if let (Some(cause), Some(node)) = (cause, state.node(replica.node)) {
            found.push(
                problem(Kind::ReplicaDamaged)
                    .on("node", &node.meta.name)
                    .because(cause),
            );
        }
    }
    let up = || {
        replication
            .replicas
            .iter()
            .filter(|replica| state.holds_lease(replica.node))
    };
    let in_sync: BTreeSet<_> = up()
        .filter(|replica| replica.is_usable())
        .map(|replica| replica.node)
        .collect();
    if in_sync.is_empty() {
        found.push(problem(Kind::VolumeUnavailable));
    }
    // An unavailable volume is degraded too, or its last replica's loss would resolve a problem.
    if replication.wanted > 1 && in_sync.len() < replication.wanted.into() {
        let resync = up()
            .filter(|replica| !replica.is_in_sync())
            .filter_map(|replica| replica.resync_percent)
            .min();
        let resync = resync.map_or_else(String::new, |percent| {
            format!("; the resync is at {percent}%")
        });
        let detail = format!(
            "{} of {} replicas are in sync{resync}",
            in_sync.len(),
            replication.wanted
        );
        found.push(problem(Kind::VolumeDegraded).because(&detail));
    }
}
