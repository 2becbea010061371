//! Drains: their plans, and the way back.

use serde::{Deserialize, Serialize};

use super::{Blocker, Failure, Named};
use crate::cluster::SkipReason;
use crate::migrate::Terms;

/// `GET /v1/nodes/{node}/drain`: the plan for draining a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainPlan {
    /// The revision of the cluster state that the plan is based on.
    pub revision: u64,
    /// The node.
    pub node: Named,
    /// The plan ID. Pass it as `plan` when starting the drain.
    pub id: String,
    /// The VMs to migrate, in order.
    pub steps: Vec<DrainStep>,
    /// The VMs that no other node can host, with the reasons.
    pub blocked: Vec<Blocker>,
    /// Estimated time to migrate all VMs, in milliseconds. Absent if a forecast is missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_ms: Option<f64>,
    /// The failover capacity (N+1) of the cluster while the node is empty.
    pub after: Survival,
    /// The reason the drain would be rejected without `force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Failure>,
    /// Whether the node is a voter, and the drain moves its vote to another node. Do not stop the node while this is true.
    #[serde(default)]
    pub moves_vote: bool,
    /// The number of stopped VMs with local disks on the node.
    #[serde(default)]
    pub stopped_guests: u64,
    /// What to consider before stopping the node, such as a loss of the quorum or stopped VMs whose disks stay on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The volumes with a replica on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<DrainVolume>,
}

/// A volume with a replica on a node that is drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainVolume {
    /// The volume.
    pub volume: Named,
    /// What the drain and the maintenance after it do to the volume.
    pub effect: DrainEffect,
    /// Whether the node currently has the volume's last in-sync replica.
    pub last_copy: bool,
    /// With `move_replicas`, the reason the replica cannot move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
}

/// The effect of a drain on a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum DrainEffect {
    /// The replica migrates with its VM.
    Migrates,
    /// A replica on another node replaces it.
    Moves,
    /// The volume has too few in-sync replicas while the node is down.
    Degraded,
    /// The volume has no in-sync replica while the node is down.
    Unavailable,
}

/// The planned migration of one VM in a drain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainStep {
    /// The VM.
    pub guest: Named,
    /// The VM's memory size, in bytes.
    pub memory_bytes: u64,
    /// Whether the VM is stopped, and only its local disks migrate. Such a step has no forecast.
    #[serde(default)]
    pub offline: bool,
    /// Whether the VM switches over to its standby instead of migrating. Such a step has no forecast.
    #[serde(default)]
    pub switchover: bool,
    /// The target node.
    pub target: Named,
    /// The reasons for choosing the target.
    pub reasons: Vec<String>,
    /// The forecast for the migration. Absent until the cluster has migrated a VM, because there are no measurements
    /// before that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<MoveForecast>,
}

/// A migration forecast, estimated from earlier migrations and the VM's dirty rate.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MoveForecast {
    /// The predicted outcome: `switch`, `post-copy` (memory is transferred after the handover) or `time-up` (timeout).
    pub ending: String,
    /// Whether the migration converges without post-copy or throttling.
    pub converges: bool,
    /// Predicted duration, in milliseconds.
    pub total_ms: f64,
    /// Predicted downtime, in milliseconds.
    pub blackout_ms: f64,
    /// Predicted maximum vCPU throttle, in percent.
    pub throttle_percent: u8,
    /// Link throughput measured in earlier migrations, in bytes per second.
    pub link_rate: f64,
    /// Measured dirty rate, in distinct pages per second.
    pub dirty_rate: f64,
}

/// Failover capacity (N+1): whether the remaining nodes could host every VM if one node failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Survival {
    /// Whether all VMs that are set to fail over would fit on the remaining nodes, whichever node failed.
    pub survives_loss: bool,
    /// The node whose failure would have the greatest impact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worst: Option<Named>,
    /// The VMs on that node that could not be placed, largest first. At most 64 are listed.
    pub homeless: Vec<Named>,
    /// Additional memory needed to place these VMs, in bytes.
    pub missing_bytes: u64,
    /// The number of VMs on that node that would stay down until it returns, because of their failover policy or because
    /// only that node has their disk.
    #[serde(default)]
    pub waiting: u64,
    /// The result in words. In the cluster status it also covers the quorum, replicas and all else that a failover needs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<super::Assessment>,
}

/// `POST /v1/nodes/{node}/drain`: starts a drain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct StartDrain {
    /// The `id` of a reviewed plan. The request is rejected if the drain would no longer match that plan.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
    /// Maximum number of concurrent migrations. The cluster settings may impose a lower limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(range(min = 1)))]
    pub parallel: Option<u32>,
    /// Also migrate the local disks of stopped VMs. Below feature level 3, they always stay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped_vms: bool,
    /// Also move all replicas of local volumes to other nodes, and complete only then. Implies `stopped_vms`, and requires
    /// feature level 3.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub move_replicas: bool,
    /// Shut down the VMs that cannot migrate, and force them off after this many seconds, at most 86400. They start again when
    /// their node is uncordoned. Requires feature level 4. A drain in progress adopts this option.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_blocked_seconds: Option<u32>,
    /// Options for every migration.
    pub terms: Terms,
}

/// `POST /v1/nodes/{node}/restore`: migrates VMs back to a drained node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct StartRestore {
    /// Options for every migration.
    pub terms: Terms,
}

/// `GET /v1/nodes/{node}/restore`: the status of the VMs that migrate back to a node after a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Restore {
    /// The revision of the cluster state.
    pub revision: u64,
    /// The node.
    pub node: Named,
    /// The VMs, in migration order.
    pub guests: Vec<Returning>,
}

/// A VM that migrates back to a drained node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Returning {
    /// The VM.
    pub guest: Named,
    /// The restore state of the VM.
    pub state: ReturnState,
    /// The reason the VM cannot migrate back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// Why the VM is no longer part of the restore, if its state is `elsewhere`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_reason: Option<SkipReason>,
}

/// The state of a VM that migrates back to a drained node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ReturnState {
    /// The VM is back on the node.
    Home,
    /// The VM is migrating.
    Moving,
    /// The VM is queued for migration.
    Waiting,
    /// The VM is blocked from migrating back.
    Held,
    /// The VM was stopped, started or migrated after the drain, and is no longer part of the restore.
    Elsewhere,
}

impl ReturnState {
    /// Whether something still happens to the guest by itself.
    #[must_use]
    pub const fn is_under_way(self) -> bool {
        matches!(self, Self::Moving | Self::Waiting)
    }
}
