//! What stopping a node costs even after it was drained.

use godwit_control_plane::plan::{self, DrainedVolume, Evacuation};
use godwit_control_plane::state::State;
use godwit_proto::api::DrainEffect;
use godwit_proto::cluster::{Guest, NodeState, Scheduling};
use godwit_proto::id::NodeId;

use crate::cluster::ClusterStatus;
use crate::view::named_node;

/// The most VMs or volumes that a warning names.
const MAX_NAMED: usize = 8;

/// Whether `node` is a voter whose vote the leader moves to another node when it is drained.
pub(crate) fn moves_vote(state: &State, status: &ClusterStatus, node: NodeId) -> bool {
    let is_spare = |other: &NodeId| {
        state.holds_lease(*other)
            && state
                .node(*other)
                .is_some_and(|node| node.scheduling == Scheduling::Enabled)
    };
    status.voters.iter().any(|(voter, _)| *voter == node) && status.learners.iter().any(is_spare)
}

pub(crate) fn warnings(state: &State, status: &ClusterStatus, node: NodeId) -> Vec<String> {
    let name = named_node(state, node).name;
    let mut warnings = Vec::new();
    if state
        .node(node)
        .is_some_and(|node| node.state == NodeState::Lost)
    {
        warnings.push(format!(
            "node {name} is down, so no VM can migrate from it; start it, or if it will stay off, run `godwit node remove {name} --force`"
        ));
    } else if loses_quorum(state, status, node) {
        warnings.push(format!(
            "the cluster loses its quorum if node {name} stops, and HA VMs may pause; start the other voters or add a node first"
        ));
    }
    let fix = if !state.supports_offline_migration() {
        Some("upgrade all nodes, or start the VMs before the drain")
    } else {
        let were_skipped = state.is_drained(node) && state.stopped_to_drain(node).is_empty();
        were_skipped.then_some("drain the node without --skip-stopped")
    };
    let stopped = state
        .stopped_on(node)
        .into_iter()
        .filter(|vm| vm.controls.parked.is_none());
    let stopped: Vec<&str> = stopped.map(|vm| vm.meta.name.as_str()).collect();
    if let Some(fix) = fix
        && !stopped.is_empty()
    {
        warnings.push(format!(
            "the disks of these stopped VMs stay on node {name}: {}; to migrate them, {fix}",
            list(stopped)
        ));
    }
    warnings
}

/// The VMs that `--stop-blocked` would shut down, or has left on `node`.
pub(crate) fn blocked_warnings(state: &State, node: NodeId, planned: &Evacuation) -> Vec<String> {
    let name = named_node(state, node).name;
    let can_stop = state.has_level_4() && state.holds_lease(node);
    let (may_fit, running): (Vec<_>, Vec<_>) = state
        .guests_on(node)
        .filter(|vm| can_stop && planned.blocked.iter().any(|one| one.guest == vm.id))
        .partition(|vm| planned.may_fit.contains(&vm.id));
    let (restarting, stopped): (Vec<_>, Vec<_>) = state
        .parked_on(node)
        .partition(|vm| vm.controls.parked.is_some_and(|parked| parked.restarts));
    let groups = [
        (
            may_fit,
            "these VMs migrate only if the disks before them free enough space by sharing their blocks".into(),
        ),
        (
            running,
            format!(
                "these VMs block the drain, unless --stop-blocked shuts them down until node {name} is uncordoned"
            ),
        ),
        (
            restarting,
            format!(
                "these VMs were shut down, and start again when node {name} is uncordoned or restored"
            ),
        ),
        (
            stopped,
            format!("these stopped VMs could not migrate from node {name}"),
        ),
    ];
    name_vms(groups)
}

/// The standbys that a drain of `node` removes.
pub(crate) fn standby_warnings(state: &State, node: NodeId, planned: &Evacuation) -> Vec<String> {
    let name = named_node(state, node).name;
    let standbys = plan::drained_standbys(state, node);
    let with_target = |wanted| {
        standbys
            .iter()
            .filter(|(_, has_target)| *has_target == wanted)
            .map(|(vm, _)| *vm)
            .collect::<Vec<_>>()
    };
    let migrating = planned
        .moves
        .iter()
        .filter_map(|one| state.guest(one.guest));
    name_vms([
        (
            with_target(true),
            format!(
                "the standbys of these VMs move from node {name}, and cannot take over until they are seeded again"
            ),
        ),
        (
            with_target(false),
            format!(
                "the standbys of these VMs are dropped until node {name} is uncordoned, or another node has the memory and in-sync replicas (see --move-replicas)"
            ),
        ),
        (
            migrating.filter(|vm| vm.standby().is_some()).collect(),
            format!(
                "these VMs have no standbys after they have moved, and get new ones only if a node other than {name} has the memory and in-sync replicas"
            ),
        ),
    ])
}

/// A warning for each group that has VMs.
fn name_vms<const N: usize>(groups: [(Vec<&Guest>, String); N]) -> Vec<String> {
    groups
        .into_iter()
        .filter(|(vms, _)| !vms.is_empty())
        .map(|(vms, text)| {
            let names = list(vms.iter().map(|vm| vm.meta.name.as_str()).collect());
            format!("{text}: {names}")
        })
        .collect()
}

/// The replicated volumes that lose a replica while `node` is down.
pub(crate) fn volume_warnings(
    state: &State,
    node: NodeId,
    volumes: &[DrainedVolume],
) -> Vec<String> {
    let name = named_node(state, node).name;
    let effects = [
        (DrainEffect::Unavailable, "unavailable"),
        (DrainEffect::Degraded, "degraded"),
    ];
    let warnings = effects.into_iter().filter_map(|(effect, word)| {
        let affected = volumes
            .iter()
            .filter(|one| one.effect == effect && one.blocker.is_none());
        let names: Vec<&str> = affected
            .filter_map(|one| state.volume(one.volume))
            .filter(|volume| {
                volume
                    .replication
                    .as_ref()
                    .is_some_and(|found| found.wanted > 1)
            })
            .map(|volume| volume.meta.name.as_str())
            .collect();
        let names = Some(list(names)).filter(|names| !names.is_empty())?;
        let fix = "to avoid that, drain it with --move-replicas";
        Some(format!(
            "these volumes are {word} while node {name} is down: {names}; {fix}"
        ))
    });
    warnings.collect()
}

fn list(mut names: Vec<&str>) -> String {
    names.sort_unstable();
    match names.split_off(names.len().min(MAX_NAMED)).len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn loses_quorum(state: &State, status: &ClusterStatus, node: NodeId) -> bool {
    let voters = || status.voters.iter().map(|(voter, _)| *voter);
    let others = status.voters.iter().filter(|(voter, reachable)| {
        *voter != node && state.holds_lease(*voter) && *reachable != Some(false)
    });
    state.nodes().count() > 1
        && voters().any(|voter| voter == node)
        && others.count() <= voters().count() / 2
        && !moves_vote(state, status, node)
}
