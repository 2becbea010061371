//! Decides whether a cluster can afford an outage. Whatever is not the run's own must not be harmed, and is no violation.

use godwit_client::Client;
use godwit_proto::api::{Guest, Node, NodeState, ReplicationState, Scheduling, Volume};
use godwit_proto::cluster::Grant;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::boot_id;
use crate::workload::{Failure, describe, require};

fn rejected<T>(text: String, fix: &str) -> Result<T, CodedError> {
    Err(CodedError::new(ErrorCode::WrongState, text).with_fix(fix))
}

/// Rejects outages of the nodes `allowed` that would cost the quorum, or stop a run that talks to `api_nodes`.
pub(crate) fn check_cluster(
    api: &Client,
    api_nodes: &[&str],
    allowed: &[String],
) -> Result<(), CodedError> {
    // Lists silently omit the projects in which the caller has no role.
    let caller = api.who_am_i().wait()?;
    if !caller.roles.contains(&Grant::CLUSTER_ADMIN) {
        let text = format!("{} is not a cluster administrator", caller.name);
        return rejected(
            text,
            "use a token from `godwit identity create NAME --role admin`",
        );
    }
    let voters = api.cluster_status().wait()?.voters.len();
    if voters < 3 {
        let text = format!("the cluster has {voters} voters, so an outage would cost its quorum");
        return rejected(text, "add nodes or a witness, until there are three");
    }
    match require_ready(api, allowed, |_| true).and_then(|()| require_redundancy(api)) {
        Ok(()) => {}
        Err(Failure::Step(why)) => return rejected(why, "outages need a healthy cluster"),
        Err(Failure::Fatal(error)) => return Err(error),
    }
    let own_boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    for name in allowed {
        if api_nodes.iter().all(|other| other == name) {
            let text = format!("the run could not reach the cluster while node {name} is down");
            return rejected(text, "add --api for another node");
        }
        match boot_id(&api.show(name).wait()?) {
            None => {
                let text = format!("node {name} reports no boot ID");
                return rejected(text, "upgrade it, or remove its label chaos=allow");
            }
            Some(id) if id == own_boot.trim() => {
                let text = format!("an outage of node {name} would stop this command");
                return rejected(text, "run it on a machine outside the cluster, with --api");
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Rejects an outage of `nodes` that would hit a VM other than `canaries`. A label does not make a VM one of them.
pub(crate) fn check_vms(
    vms: &[Guest],
    nodes: &[String],
    canaries: &[String],
) -> Result<(), CodedError> {
    let is_at_risk = |vm: &&Guest| {
        let standby = vm.standby.as_ref().and_then(|found| found.node.as_ref());
        let target = vm.moving.as_ref().map(|moving| &moving.target);
        let mut used = (vm.node.iter().chain(&vm.memory_from))
            .chain(standby)
            .chain(target);
        !canaries.contains(&vm.name) && used.any(|node| nodes.contains(&node.name))
    };
    match vms.iter().find(is_at_risk) {
        Some(vm) => rejected(
            format!("{}, and an outage would hit it", describe(vm)),
            "stop the VM, or move it to a node without the label chaos=allow",
        ),
        None => Ok(()),
    }
}

/// The nodes that `is_selected` must be ready, and those that are `allowed` must also accept VMs.
pub(super) fn require_ready(
    api: &Client,
    allowed: &[String],
    is_selected: impl Fn(&String) -> bool,
) -> Result<(), Failure> {
    let nodes = api.list::<Node>().wait()?.items;
    for node in nodes.iter().filter(|node| is_selected(&node.name)) {
        let (name, state) = (&node.name, node.state.name());
        require(node.state == NodeState::Ready, || {
            format!("node {name} is {state}")
        })?;
        let is_usable = node.scheduling == Scheduling::Enabled || !allowed.contains(name);
        require(is_usable, || format!("node {name} is cordoned"))?;
    }
    Ok(())
}

/// An outage must not take the only good replica of any volume.
pub(super) fn require_redundancy(api: &Client) -> Result<(), Failure> {
    for volume in api.list::<Volume>().wait()?.items {
        let state = volume
            .replication
            .map_or(ReplicationState::InSync, |it| it.state);
        require(state == ReplicationState::InSync || volume.deleting, || {
            format!("volume {} is {}", volume.name, state.name())
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workload::CANARY_LABEL;

    #[test]
    fn an_outage_may_hit_only_the_runs_own_canaries() {
        let time = "2026-01-01T00:00:00.000Z";
        let vm = json!({
            "id": "1", "name": "db", "revision": 1, "generation": 1, "created": time, "observed": time,
            "intent": "running", "state": "running", "failed_on": [], "failover": "never",
            "vcpus": 1, "memory_bytes": 1, "huge_pages": "none", "cpu": "cluster", "networks": [], "rng": true,
            "labels": { CANARY_LABEL: "100" }, "node_selector": {}, "boot": {}, "disks": [],
            "node": { "id": "2", "name": "a" }, "memory_from": { "id": "3", "name": "b" },
        });
        let vms = [serde_json::from_value(vm).unwrap()];
        let is_allowed =
            |node: &str, canary: &str| check_vms(&vms, &[node.into()], &[canary.into()]).is_ok();
        assert!(!is_allowed("a", "other") && !is_allowed("b", "other"));
        assert!(is_allowed("a", "db") && is_allowed("c", "other"));
    }
}
