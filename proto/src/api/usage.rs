//! What nodes and guests use.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{GuestUsage, NodeUsage, Time};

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
}

/// The space in the local pools of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSpace {
    /// The pools whose file systems report a size, by id.
    pub pools: BTreeMap<String, PoolSpace>,
    /// The bytes allocated to each volume that is on the node or is being copied to it, by id.
    pub volumes: BTreeMap<String, u64>,
}

/// The space in a local pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpace {
    /// Equal for pools of a node that share a file system.
    pub file_system: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// The part of the free bytes that migrations must not use.
    pub reserve_bytes: u64,
}
