//! Scenarios: the steps of a run, one per line. `docs/guide/chaos-scenarios.md` has the format.

mod file_system;
mod outcome;
mod parse;
mod parse_fault;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use godwit_proto::api::{CaStage, ReplicationState};
use godwit_proto::cluster::OperationType;
use godwit_proto::device::DiskBus;
use godwit_proto::migrate::{Mode, Transport};

use crate::backups::TargetStep;
use crate::images::{ImageStage, Method};

pub use file_system::FileSystem;
pub(crate) use outcome::Outcome;
pub use parse::{ParseError, parse_duration};

/// The version of the file format.
pub const VERSION: u32 = 1;
/// The names of the nodes, as many as a scenario can have.
pub const NODE_NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

/// The size of a cluster and what happens to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// The number of nodes.
    pub nodes: usize,
    /// How many of the last nodes are workers.
    pub workers: usize,
    /// What the nodes keep their files on.
    pub file_system: FileSystem,
    /// The steps, in order.
    pub steps: Vec<Step>,
}

#[cfg(test)]
impl Scenario {
    /// The text of a scenario with these steps and the default settings.
    pub(crate) fn text_of(steps: impl Iterator<Item = Step>) -> String {
        let scenario = Self {
            nodes: 3,
            workers: 0,
            file_system: FileSystem::default(),
            steps: steps.collect(),
        };
        scenario.to_string()
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "version {VERSION}\nnodes {}", self.nodes)?;
        if self.workers > 0 {
            writeln!(f, "workers {}", self.workers)?;
        }
        if self.file_system != FileSystem::default() {
            writeln!(f, "file-system {}", self.file_system)?;
        }
        writeln!(f)?;
        self.steps.iter().try_for_each(|step| writeln!(f, "{step}"))
    }
}

/// Makes the first `count` canaries of generated `steps` unthrottled. It draws nothing, so a seed keeps its steps.
pub(crate) fn unthrottle(
    steps: impl Iterator<Item = Step>,
    count: usize,
) -> impl Iterator<Item = Step> {
    let mut chosen = BTreeSet::new();
    steps.map(move |step| match step.creation() {
        Some(Create { vm, disk, .. })
            if *disk != DiskKind::None && (chosen.len() < count || chosen.contains(vm)) =>
        {
            chosen.insert(vm.clone());
            Step::generated(&format!("{step} unthrottled=yes"))
        }
        _ => step,
    })
}

/// A line of a scenario.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// Whether the step may fail (`try`).
    pub(crate) optional: bool,
    pub(crate) action: Action,
    /// The line without `try` and comment.
    pub(crate) text: String,
    /// The line number in the file; 0 for a generated step.
    pub(crate) line: usize,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.optional { "try " } else { "" };
        write!(f, "{prefix}{}", self.text)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Operation(Operation),
    Fault(Fault),
    Replica(ReplicaStep),
    Target(TargetStep),
    Pool(PoolStep, NodeRef),
    Image(Method, NodeRef, ImageStage),
    Wait(Duration),
    WaitWrites { vm: String, node: Option<NodeRef> },
    WaitReplicas { vm: String, state: ReplicationState },
    WaitFailover(String),
    WaitStandby(String),
    WaitTakeover(String),
    WaitReachable(String),
    WaitProtectedVms,
    HogCpu(Duration),
    RotData { blocks: u64, seed: u64 },
    Expect(String, Vec<Outcome>),
    Hook(String),
    PauseHa(Duration),
    ResumeHa { is_forced: bool },
    Roll,
    UpgradeCluster,
    Heal,
    Check,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create(Create),
    Start(String),
    Stop(String),
    Delete(String),
    Migrate(Migrate),
    Cancel(String),
    /// Unless it `waits`, the step returns when the drain has begun.
    Drain {
        node: NodeRef,
        transfer: Transfer,
        waits: bool,
    },
    /// Unless it `waits`, the step returns when the copies have begun.
    PrepareDrain {
        node: NodeRef,
        bandwidth: Option<u64>,
        waits: bool,
    },
    /// The step returns when the cluster has accepted the request.
    Request(String, Request),
    /// Cancels the operation in progress with this index, modulo their number.
    CancelAny(usize),
    RestoreRetained(String),
    /// It lasts until the VM stops, or until the next check.
    Rescue(String),
    Restore(NodeRef),
    RotateCertificate(NodeRef),
    /// The step returns when the replacement has come this far.
    ReplaceCa(CaStage),
    FinishCa,
    SetReplicas {
        vm: String,
        count: u8,
    },
    /// Bytes per second.
    ResyncRate(u64),
    /// An in-place migration. The step returns when it has come this far.
    Upgrade(String, Stage),
    RestartDaemon(NodeRef),
    AutoRebalance(bool),
    /// Unless it `waits`, the step returns when the job is queued.
    Copy {
        vm: String,
        kind: CopyKind,
        waits: bool,
    },
    /// Unless it `waits`, the step returns when the cluster has accepted the change.
    Change {
        vm: String,
        change: HardwareChange,
        waits: bool,
    },
}

impl Operation {
    fn kind(&self) -> Option<OperationType> {
        Some(match self {
            Self::Migrate(_) => OperationType::Migration,
            Self::Upgrade(..) => OperationType::VmUpgrade,
            Self::Drain { .. } => OperationType::Drain,
            Self::PrepareDrain { .. } => OperationType::DrainPreparation,
            Self::Change {
                change: HardwareChange::Grow,
                ..
            } => OperationType::Resize,
            Self::Change { .. } => OperationType::HardwareChange,
            Self::Request(_, request) => match request {
                Request::Reboot => OperationType::Reboot,
                Request::Rebalance => OperationType::Rebalance,
                Request::MoveVolume(_) => OperationType::VolumeMove,
                Request::Scrub(_) => OperationType::Scrub,
            },
            Self::Copy { kind, .. } => match kind {
                CopyKind::Snapshot { .. } => OperationType::Snapshot,
                CopyKind::Rollback => OperationType::Rollback,
                CopyKind::Backup => OperationType::Backup,
                CopyKind::Template => OperationType::Template,
                CopyKind::BootTest => OperationType::BootTest,
                CopyKind::Clone => OperationType::Clone,
                CopyKind::Restore | CopyKind::RestoreInPlace => OperationType::Restore,
                CopyKind::Verify => OperationType::Verify,
                CopyKind::Repair => OperationType::Repair,
                CopyKind::Prune => OperationType::Prune,
            },
            _ => return None,
        })
    }
}

/// An operation on a VM, or on its disk with an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Reboot,
    Rebalance,
    MoveVolume(usize),
    Scrub(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HardwareChange {
    Plug(DiskKind),
    /// Removes the oldest plugged disk.
    Unplug,
    /// Grows the oldest plugged disk.
    Grow,
    Resize {
        vcpus: Option<u32>,
        memory_bytes: Option<u64>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyKind {
    Snapshot {
        memory: bool,
    },
    Rollback,
    Backup,
    Template,
    /// Of the latest backup.
    BootTest,
    Clone,
    /// Of the latest backup, as a new VM.
    Restore,
    /// Of the latest backup that a check has read, over the VM.
    RestoreInPlace,
    Verify,
    /// Deletes the VM's older backups first.
    Prune,
    Repair,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DiskKind {
    Local,
    /// With this number of replicas.
    Replicated(u8),
    Shared,
    Rbd,
    None,
}

/// The network of a canary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Net {
    Nat,
    /// The bridged network.
    Lan,
    /// The NAT network, with an address of the LAN.
    Address,
    /// The same, with a security group that admits only the nodes, and lets only replies out.
    Filtered,
    /// A private NAT network.
    Private,
}

impl Net {
    /// Whether a client outside the cluster sends to the canary.
    pub(crate) const fn needs_lan(self) -> bool {
        matches!(self, Self::Lan | Self::Address | Self::Filtered)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Create {
    pub(crate) vm: String,
    pub(crate) disk: DiskKind,
    pub(crate) node: Option<NodeRef>,
    /// The controller of all its disks.
    pub(crate) bus: Option<DiskBus>,
    /// Bytes of memory written per second.
    pub(crate) dirty_rate: u64,
    /// Bytes of further memory, which it fills with data that does not compress.
    pub(crate) filled_bytes: u64,
    /// Whether it has another disk, which it keeps in memory like a page cache.
    pub(crate) has_cache: bool,
    /// Whether the canary accepts [`Operation::Change`], and no copies.
    pub(crate) has_hot_plug: bool,
    /// The number of permanent disks after the first.
    pub(crate) data_disks: usize,
    /// Whether the canary writes to its first disk as fast as it can.
    pub(crate) is_unthrottled: bool,
    /// Whether the canary also increments a counter in a TPM.
    pub(crate) has_tpm: bool,
    /// Whether the canary has a standby, and answers a client.
    pub(crate) has_standby: bool,
    pub(crate) net: Net,
    /// Whether the canary restarts on another node when its own fails.
    pub(crate) has_failover: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Migrate {
    pub(crate) vm: String,
    pub(crate) to: Option<NodeRef>,
    pub(crate) mode: Option<Mode>,
    pub(crate) bandwidth: Option<u64>,
    pub(crate) downtime_limit: Option<Duration>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) transfer: Transfer,
    /// The step returns when the migration has come this far.
    pub(crate) until: Stage,
}

/// The options that `migrate` and `drain` share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transfer {
    /// `None` is QUIC.
    pub(crate) transport: Option<Transport>,
    pub(crate) urgent: bool,
}

impl Step {
    /// The VM that this step creates, if it is a `create`.
    pub(crate) fn creation(&self) -> Option<&Create> {
        match &self.action {
            Action::Operation(Operation::Create(create)) => Some(create),
            _ => None,
        }
    }

    /// The type of operation that the step attempts.
    pub(crate) fn operation_type(&self) -> Option<OperationType> {
        Some(match &self.action {
            Action::Operation(operation) => return operation.kind(),
            Action::Roll => OperationType::Roll,
            Action::UpgradeCluster => OperationType::Upgrade,
            Action::Fault(Fault {
                kind: FaultKind::PowerCut | FaultKind::KillNode,
                node: NodeRef::Host(_),
                ..
            }) => OperationType::Failover,
            _ => return None,
        })
    }

    pub(crate) fn uses_tcp(&self) -> bool {
        match &self.action {
            Action::Operation(
                Operation::Migrate(Migrate { transfer, .. }) | Operation::Drain { transfer, .. },
            ) => transfer.transport == Some(Transport::Tcp),
            _ => false,
        }
    }
}

/// The steps of a migration that faults can be aimed at, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Started,
    Copying,
    WindowOpen,
    Switching,
    HandedOver,
    Finished,
}

impl Stage {
    pub(crate) const NAMES: [(&str, Self); 6] = [
        ("started", Self::Started),
        ("copying", Self::Copying),
        ("window-open", Self::WindowOpen),
        ("switching", Self::Switching),
        ("handed-over", Self::HandedOver),
        ("finished", Self::Finished),
    ];
}

/// A node, by name or by its role when the step runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeRef {
    Named(String),
    Leader,
    /// The node that runs a VM.
    Host(String),
    /// A node with a replica of a VM's volume, other than the primary.
    Replica(String),
    /// The node of a VM's standby.
    Standby(String),
    /// The ends of a VM's latest migration.
    Source(String),
    Target(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    /// For a switch, the node whose port returns first.
    pub(crate) node: NodeRef,
    /// The VM whose process or replica on `node` is hit.
    pub(crate) vm: Option<String>,
    /// The other end of the impaired links; all other nodes by default.
    pub(crate) peer: Option<NodeRef>,
    /// Which of the node's links are impaired: incoming, outgoing.
    pub(crate) directions: (bool, bool),
    pub(crate) link: godwit_lab::links::Link,
    /// How long the fault lasts; until the next `heal` or `check` by default.
    pub(crate) duration: Option<Duration>,
    /// The fault is present and absent in turn, each for this time.
    pub(crate) flap: Option<Duration>,
    /// The time from the return of a switch's first port to that of its last.
    pub(crate) spread: Duration,
}

impl Fault {
    /// Shorter than a lease. A node whose port returns later than this was partitioned.
    pub(crate) const USUAL_SPREAD: Duration = Duration::from_secs(2);

    /// Whether the fault is present at the age `elapsed`, at a place where it always ends `delay` later.
    pub(crate) fn is_present(&self, elapsed: Duration, delay: Duration) -> bool {
        let is_on = |flap: Duration| {
            elapsed.as_millis() % (2 * flap.as_millis()) < (flap + delay).as_millis()
        };
        self.duration.is_none_or(|time| elapsed < time + delay) && self.flap.is_none_or(is_on)
    }
}

/// A step on one replica of a VM's volume. It is not a [`FaultKind`], because seeds draw from all of those.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaStep {
    pub(crate) kind: ReplicaStepKind,
    pub(crate) vm: String,
    pub(crate) node: NodeRef,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaStepKind {
    /// Corrupts a block, and scrubs the volume.
    Rot,
    Save,
    /// Returns the files to their saved state.
    Revert,
    Discard,
}

/// A change of the file-backed pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolStep {
    Create,
    Grow,
    Delete,
}

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// SIGKILL for a daemon.
    KillDaemon,
    /// SIGSTOP for a daemon.
    FreezeDaemon,
    /// SIGKILL for a VM process.
    KillVm,
    /// SIGSTOP for a VM process.
    FreezeVm,
    /// SIGKILL for all processes of a node.
    KillNode,
    /// SIGSTOP for all processes of a node.
    FreezeNode,
    /// As `KillNode`, and unsynced writes are discarded.
    PowerCut,
    /// An orderly shutdown of a host, which boots when the fault ends.
    Reboot,
    /// All packets are dropped.
    Partition,
    /// Packets are delayed.
    Delay,
    /// Some packets are dropped.
    Loss,
    /// A node's disk has no free space.
    FullDisk,
    /// A node's disk stalls again and again.
    SlowDisk,
    /// All I/O on a node's disk fails, and unsynced writes are discarded. The node reboots when the fault ends.
    FailDisk,
    /// Writes to the file of one replica fail, while its node keeps working.
    FailReplica,
    /// SIGKILL for a replica's server.
    KillReplica,
    /// All writes to a node's pool block, while its system disk works.
    HangPool,
    /// A node's pool stalls again and again.
    SlowPool,
    /// All I/O on a node's pool fails, and unsynced writes are discarded. The node reboots when the fault ends.
    FailPool,
    /// The uplink of a node's bridge for VMs has no carrier.
    PullCable,
    /// All links between nodes are off, and return one by one.
    RebootSwitch,
    /// All writes to a node's data directory and its pool block.
    HangDisk,
}

impl FaultKind {
    /// All kinds, with their names.
    pub const NAMES: [(&str, Self); 22] = [
        ("kill-daemon", Self::KillDaemon),
        ("freeze-daemon", Self::FreezeDaemon),
        ("kill-vm", Self::KillVm),
        ("freeze-vm", Self::FreezeVm),
        ("kill-node", Self::KillNode),
        ("freeze-node", Self::FreezeNode),
        ("power-cut", Self::PowerCut),
        ("reboot", Self::Reboot),
        ("partition", Self::Partition),
        ("delay", Self::Delay),
        ("loss", Self::Loss),
        ("full-disk", Self::FullDisk),
        ("slow-disk", Self::SlowDisk),
        ("fail-disk", Self::FailDisk),
        ("fail-replica", Self::FailReplica),
        ("kill-replica", Self::KillReplica),
        ("hang-pool", Self::HangPool),
        ("slow-pool", Self::SlowPool),
        ("fail-pool", Self::FailPool),
        ("pull-cable", Self::PullCable),
        ("reboot-switch", Self::RebootSwitch),
        ("hang-disk", Self::HangDisk),
    ];

    /// The kills, freezes, partitions and power cuts.
    pub const OUTAGES: [Self; 6] = [
        Self::KillVm,
        Self::KillNode,
        Self::FreezeVm,
        Self::FreezeNode,
        Self::Partition,
        Self::PowerCut,
    ];

    pub(crate) fn name(self) -> &'static str {
        let found = Self::NAMES.iter().find(|(_, kind)| *kind == self);
        found.map_or("", |(name, _)| name)
    }

    /// Whether the fault leaves every host running, so that it is no reason to boot a VM.
    #[must_use]
    pub fn is_partial(self) -> bool {
        self.needs_pool_disk()
            || matches!(self, Self::PullCable | Self::RebootSwitch | Self::HangDisk)
    }

    pub(crate) fn needs_pool_disk(self) -> bool {
        matches!(self, Self::HangPool | Self::SlowPool | Self::FailPool)
    }

    pub(crate) fn can_flap(self) -> bool {
        self.is_partial()
            || matches!(
                self,
                Self::Partition | Self::Loss | Self::Delay | Self::SlowDisk | Self::FullDisk
            )
    }

    /// Whether the fault needs a node with a loop device, and so root.
    pub(crate) fn needs_disk(self) -> bool {
        matches!(
            self,
            Self::PowerCut
                | Self::FullDisk
                | Self::SlowDisk
                | Self::FailDisk
                | Self::FailReplica
                | Self::HangDisk
        ) || self.needs_pool_disk()
    }
}

impl FromStr for FaultKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        parse::choice("fault", name, &Self::NAMES)
    }
}
