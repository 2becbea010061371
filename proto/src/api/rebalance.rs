//! Rebalancing. A gain is the reduction of the time that vCPUs wait, in thousandths of one CPU.

use serde::{Deserialize, Serialize};

use super::{CreateRequest, MoveForecast, Named, OperationState, Resource, Time};
use crate::cluster::MoveReason;

/// The migrations that would improve the placement of VMs now.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RebalancePlan {
    /// The migrations, in order.
    pub moves: Vec<SuggestedMove>,
    /// What the plan could not consider or fix, one sentence each.
    pub notes: Vec<String>,
}

/// A migration in a plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SuggestedMove {
    /// The VM.
    pub guest: Named,
    /// Its current node.
    pub source: Named,
    /// Its new node.
    pub target: Named,
    /// What the migration is for.
    pub reason: MoveReason,
    /// The same as a sentence, with figures.
    pub detail: String,
    /// The predicted reduction of the time that vCPUs wait on both nodes, in thousandths of one CPU.
    pub expected_gain_permille: i32,
    /// The memory and disk data to copy, in bytes.
    pub bytes: u64,
    /// The predicted duration and downtime. Absent until the cluster has measured a migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forecast: Option<MoveForecast>,
}

/// `POST /v1/rebalances`: carries out the migrations of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct StartRebalance {
    /// 1 to 128 migrations, in order, each of a different VM.
    pub moves: Vec<RequestedMove>,
}

/// A migration to carry out. The fields are those of the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RequestedMove {
    /// The VM, by name or ID.
    pub guest: String,
    /// Its current node, by name or ID. The request is rejected if the VM is elsewhere.
    pub source: String,
    /// Its new node, by name or ID.
    pub target: String,
    /// What the migration is for.
    pub reason: MoveReason,
    /// The same as a sentence of up to 256 bytes.
    #[serde(default)]
    pub detail: String,
    /// The predicted gain, in thousandths of one CPU.
    #[serde(default)]
    pub expected_gain_permille: i32,
}

impl From<&RebalancePlan> for StartRebalance {
    fn from(plan: &RebalancePlan) -> Self {
        let moves = plan.moves.iter().map(|one| RequestedMove {
            guest: one.guest.id.clone(),
            source: one.source.id.clone(),
            target: one.target.id.clone(),
            reason: one.reason,
            detail: one.detail.clone(),
            expected_gain_permille: one.expected_gain_permille,
        });
        Self {
            moves: moves.collect(),
        }
    }
}

/// A list of migrations that the cluster carries out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rebalance {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the rebalance last changed.
    pub revision: u64,
    /// When it started.
    pub created: Time,
    /// When it finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Time>,
    /// Whether the cluster started it by itself.
    pub automatic: bool,
    /// Its state. It is `done` when every migration has succeeded or failed.
    pub state: OperationState,
    /// Its migrations.
    pub moves: Vec<RebalanceMove>,
}

/// A migration of a rebalance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RebalanceMove {
    /// The VM.
    pub guest: Named,
    /// Its previous node.
    pub source: Named,
    /// Its new node.
    pub target: Named,
    /// What the migration is for.
    pub reason: MoveReason,
    /// The same as a sentence, with figures.
    pub detail: String,
    /// The predicted reduction of the time that vCPUs wait on both nodes, in thousandths of one CPU.
    pub expected_gain_permille: i32,
    /// The measured reduction, one window after the rebalance has finished. It includes changes of the load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub actual_gain_permille: Option<i32>,
    /// The state of the migration.
    pub state: MoveState,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The state of a migration of a rebalance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MoveState {
    /// It has not started. If the rebalance was aborted, it never will.
    Waiting,
    /// It is in progress.
    Migrating,
    /// The VM has migrated.
    Migrated,
    /// It failed, or was no longer possible. It is not retried.
    Failed,
}

impl Resource for Rebalance {
    const COLLECTION: &str = "rebalances";
    const KIND: &str = "rebalance";
    const NOUN: &str = "rebalance";
}

impl CreateRequest for StartRebalance {
    type Resource = Rebalance;
}
