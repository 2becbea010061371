//! Rolls and in-place upgrades, which the leader carries out (`docs/spec/rolls.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{DrainPlan, FeatureLevel, Meta, Object, ObjectRef, OperationType};
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{Generation, GuestId, NodeId, OperationId, Timestamp, VolumeId};
use crate::record::Kind;
use crate::{api, record};

/// Maintenance of one batch of nodes after another.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Roll {
    /// Its ID.
    pub id: OperationId,
    /// Name and age. The generation counts how often it was resumed.
    pub meta: Meta,
    /// What it was last started or resumed with.
    pub options: RollOptions,
    /// Its nodes.
    pub nodes: Vec<RollNode>,
    /// The VMs that an upgrade has reached, in order.
    pub vms: Vec<(GuestId, VmUpgradeStep)>,
    /// What the leader last reported waiting for. It is only shown.
    pub waits_for: Vec<String>,
    /// Why it has stopped. It can be resumed unless it has also ended.
    pub error: Option<Box<CodedError>>,
    /// When it ended.
    pub ended: Option<Timestamp>,
    /// Whether a driver has seen it complete. Until then, `--resume` reports its success.
    pub is_acknowledged: bool,
}
record!(Roll, Kind::Roll, version = 1);

/// The parameters of a roll.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RollOptions {
    /// Whether daemons and VM processes are upgraded in place. That needs no drains, commands or driver.
    pub is_upgrade: bool,
    /// Identifies the driver: the one client that may run the commands.
    pub driver: u32,
    /// The commands for each node. Without any, the operator's work counts as one command that has no time limit.
    pub commands: Vec<HostCommand>,
    /// The time limit of each step.
    pub timeout_s: u32,
    /// How long a node must be up before its VMs return.
    pub settle_s: u32,
    /// Whether to proceed without failover capacity (N+1).
    pub force: bool,
    /// If set, the VMs that cannot migrate are shut down, with this grace period.
    #[rkyv(with = Required<{ field::name("roll.stop") }, 4>)]
    pub stop_blocked_s: Option<u32>,
}

/// A command that the driver runs for each node. Its text may contain secrets, and is not stored.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct HostCommand {
    /// Identifies this command together with all earlier ones.
    pub digest: u32,
    /// Whether it reboots the node.
    pub reboots: bool,
}

/// A node of a roll.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RollNode {
    /// The node.
    pub id: NodeId,
    /// Nodes with the same number are maintained together, the lowest number first.
    pub batch: u32,
    /// Its step.
    pub step: RollStep,
    /// The number of commands that are complete, including their reboots.
    pub commands_done: u32,
    /// A hash of its boot ID before the current command.
    pub boot: Option<u64>,
    /// The volumes whose replicas on it were out of sync before its daemon restarted. An upgrade does not wait for them.
    pub behind: Vec<VolumeId>,
    /// Outlasts the step, because resuming or aborting a roll stops neither a command nor its reboot.
    #[rkyv(with = Required<{ field::name("roll.outage") }, 4>)]
    pub outage: Option<PendingOutage>,
}

/// A command may still take a node down, unless the node has rebooted since.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingOutage {
    /// When that is no longer expected, in the log's time.
    pub until: Timestamp,
    /// Whether the command is known to reboot the node.
    pub is_reboot: bool,
}

keywords! {
    /// The step of a node in a roll.
    #[derive(PartialOrd, Ord)]
    pub enum RollStep {
        /// It waits for its turn, and then for the driver.
        Pending = "pending",
        /// The driver has requested its drain, and the leader checks whether that is safe.
        DrainRequested = "drain-requested",
        /// It is cordoned, so that no VM migrates within the batch.
        Cordoned = "cordoned",
        /// Its VMs are migrating away.
        Draining = "draining",
        /// It is empty, and waits for the driver.
        Drained = "drained",
        /// The driver has requested the next command, and the leader checks whether the node may go down.
        CommandRequested = "command-requested",
        /// The driver may run the command.
        CommandGranted = "command-granted",
        /// The command has succeeded, and the node is about to reboot.
        Rebooting = "rebooting",
        /// It has gone down for the reboot.
        Down = "down",
        /// Its daemon restarts with the installed binary.
        Restarting = "restarting",
        /// It has to stay up, and its replicas have to resync.
        Returning = "returning",
        /// Its VMs are migrating back.
        Restoring = "restoring",
        /// It is complete.
        Done = "done",
    }
}

/// The step of a VM in an upgrade.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum VmUpgradeStep {
    /// It is moving to a new process.
    Moving,
    /// It runs in the new process.
    Upgraded,
    /// It keeps its old process, for this reason.
    Skipped(String),
}

/// A command about a roll. It requires feature level 4.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RollCommand {
    /// The roll.
    pub roll: OperationId,
    /// What happens to it.
    pub change: RollChange,
}
record!(RollCommand, Kind::RollCommand, version = 1);

/// What happens to a roll.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RollChange {
    /// Start it, with these batches. Only one roll or upgrade can be unfinished.
    Start(RollOptions, Vec<Vec<NodeId>>),
    /// Continue it with a new driver. The batches reorder the pending nodes.
    Resume(RollOptions, Vec<Vec<NodeId>>),
    /// End it. Drained nodes stay drained, because their commands may be running.
    Abort,
    /// From the driver with this ID.
    Driver(u32, DriverReport),
    /// From the leader, for this generation of the roll.
    Leader(Generation, RollDecision),
}

/// What the driver reports. A repeated report changes nothing.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum DriverReport {
    /// It is ready for the batch of this node to be drained.
    RequestDrain(NodeId),
    /// It is ready to run the command with this index.
    RequestCommand(NodeId, u32),
    /// A command has succeeded.
    Succeeded {
        /// The node.
        node: NodeId,
        /// The command's index.
        index: u32,
        /// Whether the node has been down since, which delayed this report.
        went_down: bool,
    },
    /// It cannot continue.
    Failed(Box<CodedError>),
    /// It has seen the roll complete.
    Acknowledge,
}

/// What the leader has decided.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RollDecision {
    /// A node takes a step. The same entry cordons, drains or restores it, so none of that can follow an abort.
    Advance {
        /// The node.
        node: NodeId,
        /// Its current step.
        from: RollStep,
        /// Its next step.
        to: RollStep,
        /// A hash of its boot ID, if it responds.
        boot: Option<u64>,
        /// The drain or restore that begins with the step.
        plan: Option<Box<DrainPlan>>,
    },
    /// A VM takes a step.
    AdvanceVm(GuestId, VmUpgradeStep),
    /// Sets [`Roll::waits_for`].
    Wait(Vec<String>),
    /// Stops a roll, or ends an upgrade.
    Fail(Box<CodedError>),
    /// Ends an upgrade that has succeeded.
    Complete,
}

impl Roll {
    /// Whether it is a roll or an upgrade.
    #[must_use]
    pub const fn kind(&self) -> OperationType {
        if self.options.is_upgrade {
            OperationType::Upgrade
        } else {
            OperationType::Roll
        }
    }

    /// The unfinished nodes of the batch whose turn it is.
    pub fn batch(&self) -> impl Iterator<Item = &RollNode> {
        let unfinished = self.nodes.iter().filter(|node| node.step != RollStep::Done);
        let first = unfinished.clone().map(|node| node.batch).min();
        unfinished.filter(move |node| Some(node.batch) == first)
    }
}

impl RollOptions {
    /// Whether the command with this index reboots the node.
    #[must_use]
    pub fn reboots(&self, index: u32) -> bool {
        self.commands
            .get(index as usize)
            .is_some_and(|command| command.reboots)
    }

    /// Identifies the first `count` commands; `None` for none, or if there are fewer.
    #[must_use]
    pub fn digest(&self, count: u32) -> Option<u32> {
        Some(self.commands.get(count.checked_sub(1)? as usize)?.digest)
    }
}

impl Object for Roll {
    type Id = OperationId;
    type Document = api::Roll;
    const REFERENCE: fn(OperationId) -> ObjectRef = ObjectRef::Roll;
    const PLURAL: &str = "rolls";
    /// A new one replaces the oldest.
    const MAX: usize = 8;
    const REQUIRES: Option<(FeatureLevel, &str)> = Some((
        FeatureLevel::OPERATIONS,
        "a roll that the cluster carries out",
    ));

    fn id(&self) -> OperationId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}
