//! The problems that follow from the conditions of nodes, and from the HA pause.

use godwit_proto::api::{ProblemKind as Kind, Time};
use godwit_proto::cluster::{Condition, Fault, Guest, NetworkFault, Node, ObjectRef, RunIntent};
use godwit_proto::id::Timestamp;

use super::Problem;
use crate::health::{self, Health};
use crate::plan;
use crate::state::State;

/// Finding out why a VM does not migrate takes a check of every node.
const MAX_EXPLAINED: usize = 32;
const DISK_ERRORS_LISTED_MS: u64 = 24 * 3_600_000;

pub(super) fn add(state: &State, found: &mut Vec<Problem>) {
    let mut explanations = MAX_EXPLAINED;
    for node in health::with_conditions(state) {
        found.extend(
            node.conditions
                .iter()
                .filter_map(|one| of_condition(state, node, one)),
        );
        found.extend(
            state
                .guests_on(node.id)
                .filter_map(|vm| of_vm(state, vm, &mut explanations)),
        );
    }
    add_vm_networks(state, found);
    add_last_known(state, found);
    add_links(state, found);
    for vm in state.standby_guests() {
        if let Some(rule) = health::broken_rule(state, vm) {
            let detail = format!(
                "its standby took over on a node that rule {} forbids",
                rule.meta.name
            );
            found.push(Problem::of(Kind::RuleBroken, vm).because(&detail));
        }
    }
    if let Some(pause) = state.ha_pause() {
        let problem = Problem::new(
            Kind::HaPaused,
            ObjectRef::Settings,
            &state.settings().meta.name,
        );
        found.push(problem.because(&health::describe_pause(&pause)));
    }
}

fn of_condition(state: &State, node: &Node, condition: &Condition) -> Option<Problem> {
    let name = &node.meta.name;
    let problem = match condition.fault {
        Fault::Pool(id, _) => Problem::of(Kind::PoolUnavailable, state.pool(id)?).on("node", name),
        Fault::Network(_, NetworkFault::Mtu) => Problem::of(Kind::NetworkDegraded, node),
        Fault::Network(id, NetworkFault::Impaired) => {
            let problem = Problem::of(Kind::NatImpaired, state.network(id)?).on("node", name);
            return Some(problem.because(&format!("on node {name}, {}", condition.detail)));
        }
        Fault::Network(id, _) => {
            Problem::of(Kind::NetworkDown, state.network(id)?).on("node", name)
        }
        Fault::Cpu => Problem::of(Kind::CpuBelowBaseline, node),
        Fault::DataDirectory => Problem::of(Kind::StoreFailed, node),
        Fault::Clock => Problem::of(Kind::ClockSkew, node),
        Fault::Silent => return Some(Problem::of(Kind::NodeSilent, node)),
        Fault::Unresponsive(id) => {
            let vm = health::reported_guest(state, node.id, id)?;
            let detail = format!(
                "its process on node {name} does not respond; check that host and the VM's storage"
            );
            return Some(Problem::of(Kind::VmStalled, vm).because(&detail));
        }
        Fault::DiskStalled(id) => {
            // `of_vm` names the cause, if it is known.
            let vm = health::reported_guest(state, node.id, id);
            let vm = vm.filter(|vm| cut_off_by(state, vm).is_none())?;
            let detail = format!(
                "its disk {} on node {name} does not answer requests; check its pool and its replicas",
                condition.detail
            );
            return Some(Problem::of(Kind::VmStalled, vm).because(&detail));
        }
        Fault::BackupUnreadable(id) => {
            let vm = health::reported_guest(state, node.id, id)?;
            return Some(Problem::of(Kind::VmBackupUnreadable, vm).because(&condition.detail));
        }
        Fault::Link(_) | Fault::DiskErrors(_) | Fault::DiskRetries(_) | Fault::VmNetwork(..) => {
            return None;
        }
    };
    Some(problem.because(&health::describe(state, condition)))
}

/// One problem for each VM, however many nodes report on it.
fn add_vm_networks(state: &State, found: &mut Vec<Problem>) {
    let conditions = health::with_conditions(state).flat_map(|node| &node.conditions);
    let reported = conditions.filter_map(|one| match one.fault {
        Fault::VmNetwork(id, _) => Some(id),
        _ => None,
    });
    for vm in std::collections::BTreeSet::from_iter(reported)
        .into_iter()
        .filter_map(|id| state.guest(id))
    {
        let warnings = health::network_warnings(state, vm);
        if !warnings.is_empty() {
            found.push(Problem::of(Kind::VmNetwork, vm).because(&warnings.join("; ")));
        }
    }
}

/// The loss of a node repairs none of its hardware, so those alerts must not be resolved.
fn add_last_known(state: &State, found: &mut Vec<Problem>) {
    for node in state.nodes().filter(|node| !state.holds_lease(node.id)) {
        let conditions = node.conditions.iter();
        let lasting =
            conditions.filter(|one| one.fault != Fault::Silent && one.fault.guest().is_none());
        for mut problem in lasting.filter_map(|one| of_condition(state, node, one)) {
            problem.detail += ", as last reported";
            found.push(problem);
        }
    }
}

/// Names the node that is the likely cause, or else both ends of a link.
fn add_links(state: &State, found: &mut Vec<Problem>) {
    let health = Health::of(state);
    for (id, peers) in health.lossy_links() {
        let is_unexplained = peers
            .iter()
            .any(|peer| health.blamed_links(*peer).is_none());
        if let Some(node) = state
            .node(id)
            .filter(|_| is_unexplained || health.blamed_links(id).is_some())
        {
            let names: Vec<_> = peers
                .iter()
                .filter_map(|peer| Some(state.node(*peer)?.meta.name.as_str()))
                .collect();
            let detail = format!(
                "packets are lost between it and {}",
                crate::feature_level::list(&names)
            );
            found.push(Problem::of(Kind::NetworkDegraded, node).because(&detail));
        }
    }
}

/// The problem of a VM that has had I/O errors, and has not been restarted.
pub(super) fn disk_errors(state: &State, vm: &Guest, now: Timestamp) -> Option<Problem> {
    let at = vm.controls.disk_errors_at?;
    let mut faults = vm
        .ownership
        .hosts()
        .flat_map(|node| health::faults_on(state, node));
    let detail = if faults.any(|fault| fault == Fault::DiskErrors(vm.id)) {
        "it is still getting them".into()
    } else if now.as_millis().abs_diff(at.as_millis()) < DISK_ERRORS_LISTED_MS {
        format!("the last one was before {}", Time(at).readable())
    } else {
        return None;
    };
    (vm.intent == RunIntent::Running).then(|| Problem::of(Kind::VmDiskErrors, vm).because(&detail))
}

/// The fault of its node for which a VM lacks its network or its storage.
fn cut_off_by(state: &State, vm: &Guest) -> Option<Fault> {
    let uses_remote_replicas = |fault| {
        matches!(fault, Fault::Pool(id, _) if health::has_healthy_replicas(state, vm, id))
            && state.runs_without_local_replica(vm)
    };
    health::impairments(state, vm).find(|fault| !uses_remote_replicas(*fault))
}

fn of_vm(state: &State, vm: &Guest, explanations: &mut usize) -> Option<Problem> {
    let cause = match vm.intent {
        RunIntent::Stopped => return None,
        _ if vm
            .ownership
            .runners()
            .any(|(node, _)| state.is_silent(node)) =>
        {
            let problem = Problem::of(Kind::VmDown, vm);
            return Some(problem.because("its node does not respond, and HA is paused"));
        }
        RunIntent::Running => cut_off_by(state, vm)?,
    };
    let cause = health::summary(state, cause);
    if *explanations == 0 {
        return Some(Problem::of(Kind::VmUnreachable, vm).because(&format!("{cause} on its node")));
    }
    *explanations -= 1;
    let detail = match plan::why_stranded(state, vm) {
        Some(reason) => format!("{cause} on its node; it does not migrate, because {reason}"),
        None => format!("{cause} on its node; the cluster is trying to migrate it"),
    };
    Some(Problem::of(Kind::VmUnreachable, vm).because(&detail))
}
