//! Which hosts share a CPU baseline, from feature level 5 (CLU-36).

use std::collections::BTreeMap;

use godwit_proto::cluster::{CpuFeatures, CpuGrouping, CpuLevel, Node, NodeProcessor};

use crate::state::State;

/// Orders CPUs from old to new. The emulator is older than any.
pub(crate) fn generation(node: &Node) -> (bool, Option<CpuLevel>) {
    (node.cpu.processor == NodeProcessor::Kvm, node.cpu.level)
}

/// The hosts to which a VM that starts on `node` must be able to migrate, and `node` itself.
pub(crate) fn cpu_peers<'a>(state: &'a State, node: &Node) -> Vec<&'a Node> {
    let is_candidate = |other: &&Node| {
        other.cpu.features.vendor == node.cpu.features.vendor
            && (other.missed_baseline.is_none() || node.missed_baseline.is_some())
    };
    let mut peers: Vec<_> = state.hosts().filter(is_candidate).collect();
    if state.settings().cpu_grouping == CpuGrouping::Generation {
        let others = peers.iter().filter(|other| other.id != node.id);
        // A single new host shares the baseline of the next older ones, or it could never be drained.
        let oldest = (others.map(|other| generation(other)).max()).min(Some(generation(node)));
        peers.retain(|other| Some(generation(other)) >= oldest);
    }
    peers
}

/// The CPU features of a VM that starts on `node` with the `cluster` CPU model.
#[must_use]
pub fn baseline_of(state: &State, node: &Node) -> CpuFeatures {
    let (mut common, mut seen) = (node.cpu.features.clone(), vec![&node.cpu.features]);
    for peer in cpu_peers(state, node) {
        // Comparing is far cheaper than intersecting, and most hosts are alike.
        if !seen.contains(&&peer.cpu.features) {
            seen.push(&peer.cpu.features);
            common = common.common(&peer.cpu.features).unwrap_or(common);
        }
    }
    common
}

/// Each baseline with the hosts on which VMs start with it, the largest group first.
#[must_use]
pub fn cpu_groups(state: &State) -> Vec<(CpuFeatures, Vec<&Node>)> {
    let mut alike = BTreeMap::<_, Vec<&Node>>::new();
    for node in state.hosts() {
        let (vendor, is_below) = (&node.cpu.features.vendor, node.missed_baseline.is_some());
        let key = (vendor, generation(node), is_below);
        alike.entry(key).or_default().push(node);
    }
    let mut groups = Vec::<(CpuFeatures, Vec<&Node>)>::new();
    for nodes in alike.into_values().rev() {
        let baseline = baseline_of(state, nodes[0]);
        match groups.iter_mut().find(|(known, _)| *known == baseline) {
            Some((_, members)) => members.extend(nodes),
            None => groups.push((baseline, nodes)),
        }
    }
    groups.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
    groups
}
