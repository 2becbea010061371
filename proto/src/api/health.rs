//! The conditions of nodes, and the HA pause.

use serde::{Deserialize, Serialize};

use super::{Named, Time};
use crate::cluster::{Fault, HaPausePhase, NetworkFault, PoolFault};

/// A partial failure of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeCondition {
    /// What is wrong.
    pub kind: ConditionKind,
    /// The pool, network, peer or VM that is affected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Named>,
    /// A description, such as `pool ssd is hanging`, with what was measured.
    pub message: String,
    /// When it began.
    pub since: Time,
}

/// The kind of a node's condition. Later versions may add kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ConditionKind {
    /// I/O in a pool does not complete.
    PoolHanging,
    /// I/O in a pool fails.
    PoolErrors,
    /// A pool has become read-only.
    PoolReadOnly,
    /// A pool's server does not respond, or the pool is no longer mounted.
    PoolUnreachable,
    /// The bridge of a network is gone or down.
    NoBridge,
    /// No uplink of a network's bridge has a carrier.
    NoCarrier,
    /// An uplink's MTU is below that of its bridge.
    Mtu,
    /// The link to a peer loses many packets.
    PacketLoss,
    /// The CPU lacks features of the cluster's baseline.
    CpuBelowBaseline,
    /// The clock differs from those of the other nodes.
    ClockSkew,
    /// The node does not respond during an HA pause.
    Silent,
    /// The process of a VM does not respond.
    VmUnresponsive,
    /// The disk of the data directory hangs or fails.
    DataDirectory,
    /// A disk of a VM does not answer its requests.
    VmDiskStalled,
    /// A VM gets I/O errors from its storage.
    VmDiskErrors,
    /// The reads or writes of a VM fail in a shared pool, and are being retried.
    VmDiskRetries,
    /// A VM cannot read a backup that is attached to it.
    VmBackupUnreadable,
    /// A route, a firewall or another server of the host is in the way of a NAT network.
    NatImpaired,
    /// A published port or the LAN address of a VM does not work, or the VM has too many connections.
    VmNetwork,
    /// A kind that this version does not know.
    #[serde(other)]
    Unknown,
}

impl From<Fault> for ConditionKind {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Pool(_, PoolFault::Hanging) => Self::PoolHanging,
            Fault::Pool(_, PoolFault::Errors) => Self::PoolErrors,
            Fault::Pool(_, PoolFault::ReadOnly) => Self::PoolReadOnly,
            Fault::Pool(_, PoolFault::Unreachable) => Self::PoolUnreachable,
            Fault::Network(_, NetworkFault::NoBridge) => Self::NoBridge,
            Fault::Network(_, NetworkFault::NoCarrier) => Self::NoCarrier,
            Fault::Network(_, NetworkFault::Mtu) => Self::Mtu,
            Fault::Network(_, NetworkFault::Impaired) => Self::NatImpaired,
            Fault::VmNetwork(..) => Self::VmNetwork,
            Fault::Link(_) => Self::PacketLoss,
            Fault::Cpu => Self::CpuBelowBaseline,
            Fault::Clock => Self::ClockSkew,
            Fault::Silent => Self::Silent,
            Fault::Unresponsive(_) => Self::VmUnresponsive,
            Fault::DataDirectory => Self::DataDirectory,
            Fault::DiskStalled(_) => Self::VmDiskStalled,
            Fault::DiskErrors(_) => Self::VmDiskErrors,
            Fault::DiskRetries(_) => Self::VmDiskRetries,
            Fault::BackupUnreadable(_) => Self::VmBackupUnreadable,
        }
    }
}

/// An HA pause: HA VMs keep running without a quorum, and do not fail over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HaPause {
    /// Its progress. The network may be interrupted only while it is `active`.
    pub phase: HaPausePhase,
    /// When it ends by itself. A leader change can add a little.
    pub until: Time,
    /// A description of the phase.
    pub message: String,
}

/// `GET /v1/cluster/ha`: whether HA is paused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HaStatus {
    /// The pause, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<HaPause>,
    /// The nodes that do not respond, and whose VMs cannot fail over before the pause ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silent: Vec<Named>,
}

/// `POST /v1/cluster/ha/pause`: pauses HA, or extends the pause. Requires feature level 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PauseHa {
    /// The duration: 10 seconds to 4 hours. It never shortens a pause in progress.
    pub seconds: u32,
}

/// `POST /v1/cluster/ha/resume`: ends the HA pause early.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ResumeHa {
    /// Fail over the VMs of silent nodes now. Those nodes must be powered off, or their VMs may run twice.
    #[serde(default)]
    pub force: bool,
}

/// `GET /v1/nodes/{node}/report`: what a bug report needs from one host. All of it is text for people.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HostReport {
    /// Its hardware and software, by name.
    pub facts: std::collections::BTreeMap<String, String>,
    /// The output of `godwit doctor` there.
    pub checks: Vec<String>,
    /// The latest warnings and errors of its daemon.
    pub warnings: Vec<String>,
}
