//! The conditions of nodes, and the HA pause (`docs/spec/health.md`).

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{GuestId, NetworkId, NodeId, PoolId, Revision, Timestamp};
use crate::record;
use crate::record::Kind;

/// A fault that a node has.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// What is wrong.
    pub fault: Fault,
    /// What was measured, for people.
    pub detail: String,
    /// When it was first committed.
    pub since: Timestamp,
}

impl Condition {
    /// The most conditions of a node.
    pub const MAX: usize = 256;
}

/// A partial failure of a host.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A pool does not work.
    Pool(PoolId, PoolFault),
    /// The bridge of a VM network does not work.
    Network(NetworkId, NetworkFault),
    /// The link to this peer loses many packets. Either end may be the cause.
    Link(NodeId),
    /// The CPU lacks features of the cluster's baseline.
    Cpu,
    /// The clock differs from those of the other nodes.
    Clock,
    /// Only an HA pause keeps the node's lease from expiring. The leader reports this.
    Silent,
    /// The process of this running VM does not respond to its daemon.
    Unresponsive(GuestId),
    /// The disk of the data directory hangs or fails, so the node can start nothing.
    DataDirectory,
    /// A disk of this running VM does not answer its requests.
    DiskStalled(GuestId),
    /// This VM gets I/O errors from its storage.
    DiskErrors(GuestId),
    /// The reads or writes of this VM fail in a shared pool, and are being retried.
    DiskRetries(GuestId),
    /// This VM cannot read a backup that is attached to it.
    BackupUnreadable(GuestId),
    /// A part of this VM's NAT networking does not work on this node.
    VmNetwork(GuestId, VmNetworkFault),
}

impl Fault {
    /// The VM, if the fault is only one VM's.
    #[must_use]
    pub const fn guest(self) -> Option<GuestId> {
        match self {
            Self::Unresponsive(id)
            | Self::DiskStalled(id)
            | Self::DiskErrors(id)
            | Self::DiskRetries(id)
            | Self::BackupUnreadable(id)
            | Self::VmNetwork(id, _) => Some(id),
            _ => None,
        }
    }

    /// Whether its detail names what is affected, and so must be current, instead of being a measurement.
    #[must_use]
    pub const fn has_exact_detail(self) -> bool {
        matches!(
            self,
            Self::VmNetwork(..) | Self::Network(_, NetworkFault::Impaired)
        )
    }
}

/// How a pool fails.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PoolFault {
    /// I/O does not complete.
    Hanging,
    /// I/O fails.
    Errors,
    /// Its file system has become read-only.
    ReadOnly,
    /// Its server does not respond, or it is no longer mounted.
    Unreachable,
}

/// How a VM network fails.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NetworkFault {
    /// The bridge is gone or down.
    NoBridge,
    /// No uplink of the bridge has a carrier.
    NoCarrier,
    /// An uplink drops frames that the bridge allows.
    Mtu,
    /// A NAT network is up, but a route, a firewall or another server of the host is in its way.
    Impaired,
}

/// What does not work for a VM on a NAT network.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VmNetworkFault {
    /// A published port is not forwarded.
    Port,
    /// Its LAN address is not served, or another machine uses it.
    Address,
    /// It has reached its limit of connections.
    Connections,
}

keywords! {
    /// What the cluster does with a VM whose network or storage has failed on its node.
    #[derive(Default)]
    pub enum HostFaultPolicy {
        /// Report the problem, and migrate the VM to a healthy node.
        #[default]
        Migrate = "migrate",
        /// Only report the problem.
        Alert = "alert",
    }
}

/// A period in which HA VMs keep running without a quorum, and do not fail over.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct HaPause {
    /// The revision of the last request to pause or resume. It identifies the leases that were extended for it.
    pub request: Revision,
    /// Its progress.
    pub phase: HaPausePhase,
    /// No extended lease lasts longer than this, counted from any time after the commit.
    pub remaining_ms: u32,
    /// When it is expected to end. No lease depends on this.
    pub until: Timestamp,
}

impl HaPause {
    /// The shortest pause.
    pub const MIN_SECONDS: u32 = 10;
    /// The longest pause.
    pub const MAX_SECONDS: u32 = 4 * 3600;

    /// The request for which leases are extended. `None` once HA is resuming.
    #[must_use]
    pub fn extension(&self) -> Option<Revision> {
        (self.phase != HaPausePhase::Ending && self.phase != HaPausePhase::EndingByForce)
            .then_some(self.request)
    }
}

keywords! {
    /// The progress of an HA pause.
    pub enum HaPausePhase {
        /// Not every node has confirmed its extended lease yet.
        Starting = "starting",
        /// No lease can expire.
        Active = "active",
        /// HA is resuming, and not every node has given up its extended lease yet.
        Ending = "ending",
        /// The same, but an administrator has stated that the silent nodes are powered off.
        EndingByForce = "ending-by-force",
    }
}

/// The extension of a node's lease for an HA pause.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseExtension {
    /// [`HaPause::request`].
    pub request: Revision,
    /// The validity in milliseconds, from the sending of the heartbeat.
    pub valid_for_ms: u32,
    /// How far ahead the node may renew its lease from it, in milliseconds.
    pub step_ms: u32,
}

/// Commands about conditions and the HA pause. They require feature level 5.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum HealthCommand {
    /// Replace the faults that a node has measured, with their details.
    Report(NodeId, Vec<(Fault, String)>),
    /// Pause HA for at least this many seconds.
    PauseHa(u32),
    /// End the HA pause early.
    ResumeHa {
        /// The author knows that the silent nodes are powered off.
        force: bool,
    },
    /// A step of the leader that was elected at this revision.
    Leader(Revision, LeaderReport),
}
record!(HealthCommand, Kind::HealthCommand, version = 1);

/// What only the leader knows about an HA pause. Each step names its [`HaPause::request`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderReport {
    /// Whether a node has [`Fault::Silent`].
    Silent(NodeId, bool),
    /// Every node has confirmed its extended lease.
    PauseActive(Revision),
    /// The new [`HaPause::remaining_ms`].
    PauseRemaining(Revision, u32),
    /// No extended lease is valid any more.
    PauseEnded(Revision),
}
