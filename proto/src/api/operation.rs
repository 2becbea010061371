//! Long-running operations of the cluster.

use serde::{Deserialize, Serialize};

use super::{Failure, Named, Time};

/// A long-running operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Operation {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the operation last changed.
    pub revision: u64,
    /// When the operation started.
    pub created: Time,
    /// The operation type: `drain`.
    pub kind: String,
    /// The node that the operation applies to.
    pub node: Named,
    /// The state of the operation.
    pub state: OperationState,
    /// When the operation finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Time>,
    /// The reason the operation was aborted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The first few VMs that block the operation.
    pub blockers: Vec<Blocker>,
    /// Total number of VMs to migrate, including those already migrated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guests_total: Option<u64>,
    /// Number of VMs migrated so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guests_moved: Option<u64>,
    /// VMs whose target node differs from the original plan.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub departures: Vec<Departure>,
    /// Number of volumes that still have a replica on the node. Only present while a drain moves replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas_left: Option<u64>,
    /// The first few volumes whose replicas cannot move.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_blockers: Vec<VolumeBlocker>,
    /// The grace period of the VMs that cannot migrate. Only present if the drain shuts them down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_blocked_seconds: Option<u32>,
}

/// A VM whose target node differs from the original plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Departure {
    /// The VM.
    pub guest: Named,
    /// The originally planned target node.
    pub planned: Named,
    /// The actual target node.
    pub target: Named,
    /// The reason the planned node could not host the VM.
    pub reason: String,
}

/// The state of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum OperationState {
    /// The operation is in progress.
    Running,
    /// The operation is paused and starts no new migrations.
    Paused,
    /// The operation has completed.
    Done,
    /// The operation was aborted.
    Aborted,
}

/// A VM that blocks an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Blocker {
    /// The VM.
    pub guest: Named,
    /// The reason, and how to fix it.
    pub failure: Failure,
}

/// A volume that blocks an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeBlocker {
    /// The volume.
    pub volume: Named,
    /// The reason, and how to fix it.
    pub failure: Failure,
}
