//! Prepared drains.

use serde::{Deserialize, Serialize};

use super::{Named, Time};

/// `POST /v1/nodes/{node}/drain-preparation`: copies a node's VMs ahead of its drain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct PrepareDrain {
    /// Bandwidth limit for all copies together, in bytes per second. The default is 24 MiB/s.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = crate::migrate::MIN_BANDWIDTH_CAP)))]
    pub bandwidth_cap: Option<u64>,
    /// How long the copies are kept if the node is not drained. The default is a day.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1, max = crate::cluster::Preparation::MAX_LIFETIME_S)))]
    pub lifetime_seconds: Option<u32>,
}

/// `GET /v1/nodes/{node}/drain-preparation`: how much of a node's drain is prepared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainPreparation {
    /// The revision of the cluster state.
    pub revision: u64,
    /// The node.
    pub node: Named,
    /// The ID of its operation. Canceling that releases the copies.
    pub operation: String,
    /// Bandwidth limit for all copies together, in bytes per second.
    pub bandwidth_cap: u64,
    /// When the copies are released, unless the node is drained before.
    pub expires: Time,
    /// The VMs on the node.
    pub guests: Vec<VmPreparation>,
}

/// One VM of a prepared drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmPreparation {
    /// The VM.
    pub guest: Named,
    /// The node that gets its copies, or has its standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<Named>,
    /// How far it is.
    pub state: PreparationState,
    /// Why it is `blocked` or `skipped`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// When its memory was copied. The drain sends what has changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_copied: Option<Time>,
}

/// How far the preparation of a VM is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PreparationState {
    /// Its disks have yet to be copied. One VM is copied at a time.
    DisksPending,
    /// Its target has its disks. Its memory follows the disks of all VMs.
    MemoryPending,
    /// Its target has its disks and, if it is running, its memory.
    Prepared,
    /// It needs no copy, because it switches over to its standby.
    Standby,
    /// It cannot be copied now. The cluster keeps trying.
    Blocked,
    /// It is not copied, unless the request is repeated. A drain migrates it in full.
    Skipped,
}

impl PreparationState {
    /// Whether the drain has only changes to send.
    #[must_use]
    pub const fn is_ready(self) -> bool {
        matches!(self, Self::Prepared | Self::Standby)
    }

    /// Whether its copy is in progress or queued.
    #[must_use]
    pub const fn is_pending(self) -> bool {
        matches!(self, Self::DisksPending | Self::MemoryPending)
    }
}
