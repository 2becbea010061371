//! The load of nodes and VMs, and the space of pools, over the last year.

use serde::{Deserialize, Serialize};

use super::{Named, Time};

/// The load of a node or a VM over some time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct History {
    /// The samples, oldest first. There are none for the times in which it did not run.
    pub samples: Vec<LoadSample>,
    /// The longest interval of a sample. Absent below feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step_seconds: Option<u32>,
    /// The migrations, failovers and backups that have completed, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub marks: Vec<HistoryMark>,
    /// Whether samples may be missing, because all of their copies are damaged or on nodes that did not respond.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub incomplete: bool,
}

/// Averages over an interval. For a node, the CPU wait, disk and network figures are sums over its VMs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LoadSample {
    /// The end of the interval.
    pub at: Time,
    /// CPU usage, in thousandths of one CPU.
    pub cpu_permille: u64,
    /// The time that vCPUs waited for a CPU, in thousandths of one CPU.
    pub cpu_wait_permille: u64,
    /// Memory in use, in bytes.
    pub memory_bytes: u64,
    /// Disk read rate.
    pub read_bytes_per_second: u64,
    /// Disk write rate.
    pub written_bytes_per_second: u64,
    /// Network receive rate.
    pub received_bytes_per_second: u64,
    /// Network transmit rate.
    pub sent_bytes_per_second: u64,
}

impl LoadSample {
    /// A sample without any load.
    #[must_use]
    pub const fn idle(at: Time) -> Self {
        Self::from_values(at, [0; 7])
    }

    /// The reverse of [`LoadSample::values`].
    #[must_use]
    pub const fn from_values(at: Time, values: [u64; 7]) -> Self {
        Self {
            at,
            cpu_permille: values[0],
            cpu_wait_permille: values[1],
            memory_bytes: values[2],
            read_bytes_per_second: values[3],
            written_bytes_per_second: values[4],
            received_bytes_per_second: values[5],
            sent_bytes_per_second: values[6],
        }
    }

    /// Its figures, in the order in which they are stored.
    #[must_use]
    pub const fn values(&self) -> [u64; 7] {
        [
            self.cpu_permille,
            self.cpu_wait_permille,
            self.memory_bytes,
            self.read_bytes_per_second,
            self.written_bytes_per_second,
            self.received_bytes_per_second,
            self.sent_bytes_per_second,
        ]
    }
}

/// One or more operations of a kind that have completed in the interval of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HistoryMark {
    /// The end of the interval.
    pub at: Time,
    /// The kind.
    pub kind: MarkKind,
}

keywords! {
    /// What a history marks.
    pub enum MarkKind {
        /// A migration.
        Migration = "migration",
        /// A failover.
        Failover = "failover",
        /// A backup.
        Backup = "backup",
    }
}

impl MarkKind {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Migration, Self::Failover, Self::Backup];

    /// Its bit in a stored sample.
    #[must_use]
    pub const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// `GET /v1/pools/{pool}/history`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolHistory {
    /// One for each node that has the pool.
    pub nodes: Vec<NodePoolHistory>,
    /// The interval of a sample.
    pub step_seconds: u32,
    /// Whether samples may be missing, because all of their copies are damaged or on nodes that did not respond.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub incomplete: bool,
}

/// The space of a pool, as one node has measured it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePoolHistory {
    /// The node.
    pub node: Named,
    /// The samples, oldest first.
    pub samples: Vec<SpaceSample>,
}

/// The average space of a pool in an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SpaceSample {
    /// The end of the interval.
    pub at: Time,
    /// What was not available.
    pub used_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
}

/// `GET /v1/history`: the average load of each node and VM over some time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LoadSummary {
    /// The beginning of the time, rounded down to the resolution that is still stored for it.
    pub from: Time,
    /// Its end, rounded up.
    pub to: Time,
    /// The nodes that have samples, highest CPU usage first. Members of projects get none.
    pub nodes: Vec<AverageLoad>,
    /// The VMs that have samples and still exist, highest CPU usage first.
    pub guests: Vec<AverageLoad>,
    /// Whether samples may be missing, because all of their copies are damaged or on nodes that did not respond.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub incomplete: bool,
}

/// The average load of a node or a VM. The time in which it did not run counts as idle, except for its memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AverageLoad {
    /// The node or the VM.
    pub object: Named,
    /// The time for which it has samples.
    pub sampled_seconds: u64,
    /// The averages.
    pub average: LoadSample,
}
