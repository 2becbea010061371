//! What the nodes report about their load.

use std::collections::BTreeMap;

use godwit_proto::api::{GuestLoad, HostLoad};
use godwit_proto::id::{GuestId, NodeId};

use crate::state::State;

/// Below this share of the time, in thousandths, waiting for memory is normal: the page cache causes some.
const NORMAL_MEMORY_STALL: u32 = 20;
/// With more than a fifth of its memory available, a node's stalls come from the limit of some cgroup.
const PLENTY_OF_MEMORY: u64 = 5;

/// The load of the nodes that have responded, and of their VMs.
#[derive(Clone, Debug, Default)]
pub struct Loads {
    pub(super) nodes: BTreeMap<NodeId, NodeLoad>,
    pub(super) guests: BTreeMap<GuestId, GuestLoad>,
}

/// All in CPUs, except for the memory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeLoad {
    /// The CPU time that is not available to vCPUs.
    pub(super) other: f64,
    pub(super) cpu_wait: f64,
    /// The work that VMs lose by waiting for memory.
    pub(super) memory_wait: f64,
    pub(super) available_bytes: u64,
}

impl Loads {
    /// Adds a node's report. Only the VMs that it owns count, and only with figures that are possible.
    pub fn add(&mut self, state: &State, node: NodeId, load: &HostLoad) {
        let (mut demand, mut wait) = (0.0, 0.0);
        for (id, reported) in &load.guests {
            let guest = id.parse().ok().and_then(|id| state.guest(id));
            let Some(guest) = guest.filter(|guest| guest.ownership.hosts().next() == Some(node))
            else {
                continue;
            };
            let most = match guest.tuning.limits.cpu_permille {
                0 => guest.template.vcpus * 1000,
                limit => limit.min(guest.template.vcpus * 1000),
            };
            let sustained = reported.sustained.min(most);
            let load = GuestLoad {
                sustained,
                peak: reported.peak.clamp(sustained, most),
                // Waiting because of the VM's own CPU limit is no fault of the node.
                wait: reported
                    .wait
                    .saturating_sub(reported.peak.saturating_sub(most))
                    .min(most),
                resident_bytes: reported.resident_bytes.min(guest.template.memory_bytes),
                ..*reported
            };
            demand += cpus(load.sustained);
            wait += cpus(load.wait);
            self.guests.insert(guest.id, load);
        }
        let is_short = state.node(node).is_some_and(|node| {
            load.available_bytes < node.capacity.memory_bytes / PLENTY_OF_MEMORY
        });
        let stall = Some(load.memory_stall.min(1000))
            .filter(|stall| is_short && *stall >= NORMAL_MEMORY_STALL);
        let load = NodeLoad {
            other: cpus(load.other),
            cpu_wait: wait,
            memory_wait: stall.map_or(0.0, |stall| cpus(stall) * demand.max(1.0)),
            available_bytes: load.available_bytes,
        };
        self.nodes.insert(node, load);
    }

    /// How much the VMs on a node wait for CPUs and memory, in thousandths of one CPU.
    #[must_use]
    pub fn wait(&self, node: NodeId) -> Option<u32> {
        let load = self.nodes.get(&node)?;
        Some(((load.cpu_wait + load.memory_wait) * 1000.0).round() as u32)
    }

    /// The load of a VM.
    #[must_use]
    pub fn guest(&self, guest: GuestId) -> Option<&GuestLoad> {
        self.guests.get(&guest)
    }
}

pub(super) fn cpus(permille: u32) -> f64 {
    f64::from(permille) / 1000.0
}

/// A low and a high estimate of a VM's usual demand, in CPUs. Gains are predicted from the first and harm from the second,
/// so noise moves no VM, and a spike adds at most a quarter to the first. The factors come from the simulation.
pub(super) fn demand_range(load: &GuestLoad) -> (f64, f64) {
    let (least, spread) = (cpus(load.sustained), cpus(load.peak - load.sustained));
    (
        least + (0.4 * spread).min(0.25 * least),
        least + 0.7 * spread,
    )
}
