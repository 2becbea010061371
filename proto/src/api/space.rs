//! What takes the space of local pools. The nodes measure it for each request.

use serde::{Deserialize, Serialize};

use super::Named;

/// `GET /v1/pools/{pool}/usage`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolUsageList {
    /// One for each node that has the pool.
    pub items: Vec<NodePoolUsage>,
}

/// A local pool on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePoolUsage {
    /// The node.
    pub node: Named,
    /// Absent if the node does not respond, or cannot read the pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<PoolUsage>,
}

/// The file system of a local pool. The parts and the free bytes add up to the total. A shared block counts once: for a disk if one
/// has it, or else for a snapshot, a retained copy or an image, in that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolUsage {
    /// Its size.
    pub total_bytes: u64,
    /// What is available.
    pub free_bytes: u64,
    /// Volumes that are not part of a snapshot.
    pub disk_bytes: u64,
    /// Snapshots.
    pub snapshot_bytes: u64,
    /// Images, and their copies in the pool.
    pub image_bytes: u64,
    /// Retained copies, and files that were set aside.
    pub retained_bytes: u64,
    /// Saved blocks.
    pub saved_bytes: u64,
    /// Metadata, the file system's own reserves, and everything else on it.
    pub other_bytes: u64,
    /// Whether the files were too fragmented to be measured in time. Some shared blocks then count as other data.
    pub is_estimate: bool,
}

/// `GET /v1/volumes/{volume}/usage` and `GET /v1/snapshots/{snapshot}/usage`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DataUsageList {
    /// One for each node with a replica. There is none for data in a shared or RBD pool.
    pub items: Vec<NodeDataUsage>,
    /// The most bytes that deleting it would free on a node. Absent unless all nodes have responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub freed_bytes: Option<u64>,
    /// The least share of the data that has digests on a node whose replica is in sync, rounded down. Absent if no such node has
    /// responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub covered_percent: Option<u8>,
}

/// A volume or a snapshot on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeDataUsage {
    /// The node.
    pub node: Named,
    /// Absent if the node does not respond, or cannot read the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<DataUsage>,
}

/// The files of a volume or a snapshot on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DataUsage {
    /// Their size without holes.
    pub allocated_bytes: u64,
    /// The part of that which no other file shares, so that deleting them would free it.
    pub exclusive_bytes: u64,
    /// The size of the regions of 16 MiB that have data and a digest.
    pub covered_bytes: u64,
    /// The size of those that have data and no digest.
    pub uncovered_bytes: u64,
    /// Whether the files were too fragmented for an exact `exclusive_bytes`.
    pub is_estimate: bool,
}

impl DataUsage {
    /// The share of the data that has digests, rounded down.
    #[must_use]
    pub fn covered_percent(self) -> u8 {
        let covered = u128::from(self.covered_bytes);
        let percent = (covered * 100).checked_div(covered + u128::from(self.uncovered_bytes));
        percent.unwrap_or(100) as u8
    }
}
