//! Migrations.

use serde::{Deserialize, Serialize};

use super::{Failure, Named, Time};
use crate::migrate::{Terms, Transport};

/// A migration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Migration {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name, formed from the VM name and a number.
    pub name: String,
    /// The revision at which the migration last changed.
    pub revision: u64,
    /// When the migration started.
    pub created: Time,
    /// The VM.
    pub guest: Named,
    /// The source node.
    pub source: Named,
    /// The epoch under which the source owns the VM.
    pub epoch: u64,
    /// The target node.
    pub target: Named,
    /// The epoch under which the target will own the VM.
    pub successor: u64,
    /// The reason for the migration.
    pub reason: Reason,
    /// What the cluster repairs with this migration. Its `reason` is then `rebalance`, which older clients know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repairs: Option<RepairCause>,
    /// The user or component that requested the migration: a user, a client name, or `controller` for the cluster itself.
    pub asked_by: String,
    /// The options that differ from their defaults.
    #[serde(default)]
    pub terms: Terms,
    /// The phase of the migration.
    pub phase: MigrationPhase,
    /// Present while local disks are being copied to the target. Memory is copied afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_copy: Option<super::DiskCopy>,
    /// When the migration finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Time>,
    /// The error, if the migration was aborted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// Whether a migration report is available.
    pub has_receipt: bool,
    /// The downtime in milliseconds, from the migration report.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blackout_ms: Option<f64>,
    /// Bytes sent, from the migration report. Disks that were copied as replicas are not included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_bytes: Option<u64>,
    /// Whether the VM is running on the target and may still need memory from the source (post-copy).
    pub memory_follows: bool,
    /// Whether the VM is stopped, and only its local disks migrate. Such a migration has no report.
    #[serde(default)]
    pub offline: bool,
    /// Whether the migration is urgent. `terms` omits this, because older clients reject unknown options.
    #[serde(default)]
    pub urgent: bool,
    /// The requested transport, unless it is the default. `terms` omits this too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transport: Option<Transport>,
}

/// The reason for a migration: `"asked"`, `"rebalance"` or `{"drain": {"operation": "..."}}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Reason {
    /// A user requested the migration.
    Asked,
    /// The VM's node is being drained.
    Drain {
        /// The ID of the drain operation.
        #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
        operation: String,
    },
    /// The cluster is rebalancing load across its nodes.
    Rebalance,
}

/// What the cluster repairs by migrating a VM. Later versions may add causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RepairCause {
    /// The VM has lost its network or its storage on its node.
    HostFault,
    /// The VM breaks a required placement rule on its node.
    PlacementRule,
    /// A cause that this version does not know.
    #[serde(other)]
    Unknown,
}

/// The phase of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MigrationPhase {
    /// The target is preparing, and disks or memory are being copied.
    Prepared,
    /// The handover can happen at any time.
    WindowOpen,
    /// The VM is on the target.
    Completed,
    /// The migration finished without a handover.
    Aborted,
}

impl MigrationPhase {
    /// The name of the phase, as in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Prepared => "prepared",
            Self::WindowOpen => "window-open",
            Self::Completed => "completed",
            Self::Aborted => "aborted",
        }
    }

    /// Whether the migration has ended.
    #[must_use]
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Completed | Self::Aborted)
    }
}
