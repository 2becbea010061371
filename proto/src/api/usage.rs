//! What nodes and guests use.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{NodeUsage, Time, is_false};

/// `GET /v1/usage`: the resource usage of all nodes and VMs. A watch returns one such object per line. Usage is measured
/// on the nodes and is not part of the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "type", rename = "usage")]
pub struct Usage {
    /// When the nodes were polled, according to the responding node's clock.
    pub at: Time,
    /// The load of each node, keyed by node ID. Nodes that did not respond promptly are omitted.
    pub nodes: BTreeMap<String, NodeUsage>,
    /// The resource usage of each VM, keyed by VM ID. VMs that are not running, and VMs on omitted nodes, are omitted.
    pub guests: BTreeMap<String, GuestUsage>,
}

/// The resource usage of a VM. It is measured on the VM's node and is not part of the cluster state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GuestUsage {
    /// CPU usage over the last few seconds, in thousandths of one CPU. Includes vCPUs, devices and migrations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processor_permille: Option<u32>,
    /// Guest memory backed by host pages, in bytes. A huge page counts in full, however little of it the guest uses.
    pub resident_bytes: u64,
    /// The part of `resident_bytes` that is mapped as huge pages. Reported only for a single VM that is configured to use them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub huge_page_bytes: Option<u64>,
    /// Dirty rate, in bytes per second, estimated from a sample. Each page written counts once, at its full size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirty_bytes_per_second: Option<u64>,
    /// Disk read rate, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_bytes_per_second: Option<u64>,
    /// Disk write rate, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_bytes_per_second: Option<u64>,
    /// Network receive rate, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received_bytes_per_second: Option<u64>,
    /// Network transmit rate, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes_per_second: Option<u64>,
    /// Published ports that a process on the VM's node uses, such as `8080/tcp`. Reported only for a single VM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub port_conflicts: Vec<String>,
    /// Whether the VM's process runs another binary than the one that is installed on its node.
    #[serde(default, skip_serializing_if = "is_false")]
    pub outdated: bool,
    /// Why the VM's CPU weight or limits are not in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits_error: Option<String>,
    /// What the guest says about its memory. Absent without a balloon driver.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest_memory: Option<super::GuestMemory>,
    /// What the VM's standby costs. Absent while it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<super::StandbyUsage>,
    /// The IP addresses that the VM's NICs have claimed in ARP and neighbor discovery, by MAC address. On a NAT network, only those of IPv6.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, Vec<String>>,
}

/// The load of a node and of its guests, as one node tells it to another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostUsage {
    /// The load of the node.
    #[serde(flatten)]
    pub node: NodeUsage,
    /// What its guests use, by their ids. A node of an older build tells only its own load.
    #[serde(default)]
    pub guests: BTreeMap<String, GuestUsage>,
    /// The space in its local pools. Absent from older releases, and if measuring takes too long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space: Option<HostSpace>,
    /// Its load during the rebalancing window. Absent from older releases, and if it has no recent samples.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<HostLoad>,
}

/// The load of a node during the rebalancing window. CPU figures are in thousandths of one CPU.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostLoad {
    /// The CPU time of everything but vCPUs.
    pub other: u32,
    /// The share of the time in which some task waited for memory, in thousandths, in the calmest third of the window.
    pub memory_stall: u32,
    /// The memory that is available now, in bytes.
    pub available_bytes: u64,
    /// The VMs that have samples, by ID.
    pub guests: BTreeMap<String, GuestLoad>,
}

/// The load of a VM during the rebalancing window. Its demand is the time that its vCPUs ran or waited for a CPU, in
/// thousandths of one CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestLoad {
    /// The demand in the calmest third of the window.
    pub sustained: u32,
    /// The demand in the busiest third.
    pub peak: u32,
    /// The average time that its vCPUs waited.
    pub wait: u32,
    /// Its resident memory, in bytes.
    pub resident_bytes: u64,
    /// Its dirty rate.
    pub dirty_bytes_per_second: u64,
    /// Whether the samples cover the whole window.
    pub is_complete: bool,
}

/// The space in the local pools of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSpace {
    /// The pools whose file systems report a size, by id.
    pub pools: BTreeMap<String, PoolSpace>,
    /// The bytes allocated to each volume that is on the node or is being copied to it, by id.
    pub volumes: BTreeMap<String, u64>,
    /// The bytes allocated to each image that the node has, by id. Absent from older releases.
    #[serde(default)]
    pub images: BTreeMap<String, u64>,
}

/// The space in a local pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpace {
    /// Equal for pools of a node that share a file system.
    pub file_system: u64,
    /// Free bytes, including those of retained copies that are deleted on demand.
    pub free_bytes: u64,
    /// The part of the free bytes that migrations must not use.
    pub reserve_bytes: u64,
}
