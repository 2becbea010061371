//! Rolls and in-place upgrades.

use serde::{Deserialize, Serialize};

use super::{CreateRequest, Failure, Named, Resource, Time};
use crate::cluster::{HostCommand, RollStep};

/// Starts or resumes a roll, or starts an upgrade.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct StartRoll {
    /// Restart the daemons with the installed binary, and then upgrade all outdated VMs, instead of draining the nodes.
    #[serde(default)]
    pub upgrade: bool,
    /// The nodes by name or ID, in the order of their maintenance. In an upgrade, each batch has one node.
    pub batches: Vec<Vec<String>>,
    /// A random number that identifies the driver: the client that runs the commands.
    #[serde(default)]
    pub driver: u32,
    /// The commands for each node. Without any, the operator's work counts as one command that has no time limit.
    #[serde(default)]
    pub commands: Vec<HostCommand>,
    /// The time limit of each step.
    pub timeout_seconds: u32,
    /// How long a node must be up before its VMs return.
    #[serde(default)]
    pub settle_seconds: u32,
    /// Proceed even if failover capacity (N+1) is lacking.
    #[serde(default)]
    pub force: bool,
    /// Shut down the VMs that cannot migrate, and force them off after this many seconds, at most 86400. They start again when
    /// their node is uncordoned. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_blocked_seconds: Option<u32>,
}

/// A report from the driver of a roll.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ReportRoll {
    /// The number with which it started or resumed the roll.
    pub driver: u32,
    /// What it reports.
    pub report: RollReport,
}

/// What the driver of a roll reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum RollReport {
    /// It is ready for a batch to be drained. The request expires after 10 s.
    RequestDrain {
        /// The name or ID of a node of the batch.
        node: String,
    },
    /// It is ready to run a command, and waits for the step `command-granted`.
    RequestCommand {
        /// The node's name or ID.
        node: String,
        /// The command's index, from 0.
        index: u32,
    },
    /// A command has succeeded.
    Succeeded {
        /// The node's name or ID.
        node: String,
        /// The command's index, from 0.
        index: u32,
        /// Whether the node has been down since, which delayed this report.
        #[serde(default)]
        went_down: bool,
    },
    /// It cannot continue, and the roll stops.
    Failed {
        /// The reason.
        failure: Failure,
    },
    /// It has seen the roll complete.
    Acknowledge,
}

/// A roll or an in-place upgrade.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Roll {
    /// The ID, which is also that of its operation.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which it last changed.
    pub revision: u64,
    /// When it started.
    pub created: Time,
    /// When it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Time>,
    /// Whether a driver has seen it complete.
    pub acknowledged: bool,
    /// Whether it is an upgrade.
    pub upgrade: bool,
    /// Identifies the client that may run the commands.
    pub driver: u32,
    /// Its nodes.
    pub nodes: Vec<RollNode>,
    /// The VMs that an upgrade has upgraded or skipped.
    pub guests: Vec<RollGuest>,
    /// What it waits for.
    pub waits_for: Vec<String>,
    /// Why it has stopped. It can be resumed unless it has also ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
}

/// A node of a roll.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RollNode {
    /// The node.
    pub node: Named,
    /// Nodes with the same number are maintained together, the lowest number first.
    pub batch: u32,
    /// Its step.
    pub step: RollStep,
    /// The number of commands that are complete, including their reboots.
    pub commands_done: u32,
}

/// A VM of an upgrade.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RollGuest {
    /// The VM.
    pub guest: Named,
    /// How long it was paused, while the cluster has the report of its migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_ms: Option<f64>,
    /// Why it keeps its old process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<String>,
}

impl Resource for Roll {
    const COLLECTION: &str = "rolls";
    const KIND: &str = "roll";
    const NOUN: &str = "roll";
}

impl CreateRequest for StartRoll {
    type Resource = Roll;
}
