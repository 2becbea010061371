//! What follows from the conditions of nodes (`docs/spec/health.md`).
//!
//! ```text
//! probes --> Tracker --> log --> Node::conditions --> Health --> placement, standbys, protection, evacuation, problems
//! ```

#[cfg(test)]
pub(crate) mod tests;
mod text;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{
    Fault, Guest, NetworkFault, Node, Owner, PlacementRule, PoolFault, PoolKind, PortHost,
    Strength, VmNetworkFault,
};
use godwit_proto::id::{GuestId, NodeId, PoolId};

use crate::scheduler::{Demand, Purpose};
use crate::state::State;

pub use text::{describe, describe_pause, summary};
pub use tracker::{Faults, Tracker};

const MAX_NETWORK_WARNINGS: usize = 4;

/// The conditions of the nodes that hold a lease. It costs nothing while all are healthy.
#[derive(Debug)]
pub struct Health<'a> {
    state: &'a State,
    /// The peers with which each node has a lossy link, whichever end has measured that.
    lossy: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl<'a> Health<'a> {
    /// Reads the state.
    #[must_use]
    pub fn of(state: &'a State) -> Self {
        let mut lossy: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (node, peer) in state.inventory().lossy_links() {
            // A worker could keep VMs off any node by blaming it.
            if state.holds_lease(peer) && !node.is_worker() {
                lossy.entry(node).or_default().insert(peer);
                lossy.entry(peer).or_default().insert(node);
            }
        }
        Self { state, lossy }
    }

    /// The peers of a node whose own NIC or cable is the likely cause of their packet loss: it has several lossy links, and
    /// none of those peers has more.
    #[must_use]
    pub fn blamed_links(&self, node: NodeId) -> Option<&BTreeSet<NodeId>> {
        let peers = self.lossy.get(&node).filter(|peers| peers.len() > 1)?;
        let is_worse = |peer| self.lossy[peer].len() > peers.len();
        (!peers.iter().any(is_worse)).then_some(peers)
    }

    /// The nodes that have a lossy link, with their peers.
    pub(crate) fn lossy_links(&self) -> impl Iterator<Item = (NodeId, &BTreeSet<NodeId>)> {
        self.lossy.iter().map(|(node, peers)| (*node, peers))
    }

    /// The fault for which `node` should not get `guest` or its standby.
    #[must_use]
    pub fn obstacle(&self, guest: &Guest, node: NodeId) -> Option<Fault> {
        faults_on(self.state, node)
            .find(|fault| excludes(self.state, guest, *fault))
            .or_else(|| Some(Fault::Link(*self.blamed_links(node)?.first()?)))
    }
}

/// The nodes with conditions that are up to date.
pub(crate) fn with_conditions(state: &State) -> impl Iterator<Item = &Node> {
    let nodes = state.inventory().with_conditions();
    nodes.filter_map(|id| state.node(id))
}

/// The faults of a node, unless it is lost.
pub fn faults_on(state: &State, node: NodeId) -> impl Iterator<Item = Fault> {
    let node = state.node(node).filter(|node| state.holds_lease(node.id));
    let conditions = node.into_iter().flat_map(|node| &node.conditions);
    conditions.map(|condition| condition.fault)
}

/// The VM that a node names in a report, if it runs there. A worker could name any VM.
pub(crate) fn reported_guest(state: &State, node: NodeId, id: GuestId) -> Option<&Guest> {
    let is_there = |vm: &&Guest| vm.ownership.runners().any(|(runner, _)| runner == node);
    state.guest(id).filter(is_there)
}

/// What nodes report about the published ports, the LAN address and the connections of a VM.
#[must_use]
pub fn network_warnings(state: &State, guest: &Guest) -> Vec<String> {
    let is_everywhere = guest
        .details
        .ports
        .iter()
        .any(|port| port.host == PortHost::AllNodes);
    // A worker could name any VM.
    let nodes: Vec<_> = match is_everywhere {
        true => with_conditions(state).collect(),
        false => guest
            .ownership
            .runners()
            .filter_map(|(node, _)| state.node(node))
            .collect(),
    };
    let found = nodes
        .into_iter()
        .filter(|node| state.holds_lease(node.id))
        .flat_map(|node| {
            let own = node
                .conditions
                .iter()
                .filter(|one| matches!(one.fault, Fault::VmNetwork(id, _) if id == guest.id));
            own.map(move |one| format!("on node {}, {}", node.meta.name, one.detail))
        });
    found.take(MAX_NETWORK_WARNINGS).collect()
}

/// The fault of a pool on a node.
#[must_use]
pub fn pool_fault(state: &State, node: NodeId, pool: PoolId) -> Option<Fault> {
    faults_on(state, node).find(|fault| matches!(fault, Fault::Pool(id, _) if *id == pool))
}

/// Whether a node with `fault` is unfit for a VM.
pub(crate) fn excludes(state: &State, guest: &Guest, fault: Fault) -> bool {
    // A VM does not leave because of its address: a conflict would follow it.
    matches!(fault, Fault::Silent | Fault::DataDirectory)
        || fault == Fault::VmNetwork(guest.id, VmNetworkFault::Address)
        || is_needed_by(state, guest, fault)
}

/// Whether `fault` takes a network or a pool from a VM.
pub(crate) fn is_needed_by(state: &State, guest: &Guest, fault: Fault) -> bool {
    let template = &guest.template;
    match fault {
        Fault::Network(_, NetworkFault::Mtu | NetworkFault::Impaired) => false,
        Fault::Network(id, _) => template.networks.iter().any(|nic| nic.network == id),
        Fault::Pool(id, _) => state.volumes_of(template).any(|volume| volume.pool == id),
        // The pool's probe misses a fault that only real writes meet.
        Fault::DiskRetries(id) => id == guest.id,
        Fault::Link(_)
        | Fault::Cpu
        | Fault::Clock
        | Fault::Silent
        | Fault::Unresponsive(_)
        | Fault::DiskStalled(_)
        | Fault::DiskErrors(_)
        | Fault::BackupUnreadable(_)
        | Fault::VmNetwork(..)
        | Fault::DataDirectory => false,
    }
}

/// The faults that have taken a network or a pool from a VM on its own node.
pub fn impairments<'a>(state: &'a State, guest: &'a Guest) -> impl Iterator<Item = Fault> + 'a {
    let node = match guest.ownership.owner {
        Owner::Node { node, .. } => Some(node),
        Owner::Moving(handoff) => Some(handoff.source),
        Owner::Nobody => None,
    };
    let faults = node.into_iter().flat_map(|node| faults_on(state, node));
    faults.filter(|fault| is_needed_by(state, guest, *fault))
}

/// Whether each disk that a VM has in `pool` has an in-sync replica on a node where that pool works.
pub(crate) fn has_healthy_replicas(state: &State, guest: &Guest, pool: PoolId) -> bool {
    let volumes = state.volumes_of(&guest.template);
    volumes.filter(|volume| volume.pool == pool).all(|volume| {
        let mut nodes = volume
            .mirrored()
            .into_iter()
            .flat_map(|found| state.working_nodes(found));
        nodes.any(|node| pool_fault(state, node, pool).is_none())
    })
}

/// A pool of a running VM that hangs. A local one cannot be copied from, and in a shared one, a handover would hang too.
pub(crate) fn hanging_pool(state: &State, guest: &Guest, kind: PoolKind) -> Option<PoolId> {
    impairments(state, guest).find_map(|fault| match fault {
        Fault::Pool(id, PoolFault::Hanging) if state.pool(id)?.kind == kind => Some(id),
        _ => None,
    })
}

/// The required rule that a VM breaks because its standby has taken over. Other failovers keep all required rules, and a rule
/// that is created later does not apply to running VMs.
#[must_use]
pub fn broken_rule<'a>(state: &'a State, guest: &Guest) -> Option<&'a PlacementRule> {
    let standby = &guest.controls.standby;
    let loss = standby
        .last_loss
        .as_ref()
        .filter(|_| standby.takeovers > 0)?;
    let Owner::Node { node, .. } = guest.ownership.owner else {
        return None;
    };
    let inventory = state.inventory();
    let demand = Demand::new(state, inventory, guest, Purpose::Move);
    let broken = demand
        .violated(inventory, node)
        .find(|rule| rule.strength == Strength::Required && rule.meta.created <= loss.at)?;
    state.object::<PlacementRule>(broken.id)
}
