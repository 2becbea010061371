//! The nodes of a cluster.

use serde::{Deserialize, Serialize};

use super::{LabelMap, Named, Time};
use crate::cluster;

/// A cluster node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Node {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The labels.
    pub labels: LabelMap,
    /// The revision at which the node last changed.
    pub revision: u64,
    /// The number of times the node's desired state has changed.
    pub generation: u64,
    /// When the node joined.
    pub created: Time,
    /// The host and port that other nodes connect to.
    pub address: String,
    /// The SHA-256 fingerprint of the node's certificate, in hexadecimal.
    pub certificate: String,
    /// Whether the node holds a lease.
    pub state: NodeState,
    /// When `state` was last confirmed, if not recently: the responding node has no quorum, or this node is not responding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_since: Option<Time>,
    /// What would happen to the node's VMs if it failed now. Present only when a single ready node is requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<super::Assessment>,
    /// The node's lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseState>,
    /// Whether VMs can be placed on the node.
    pub scheduling: Scheduling,
    /// Why the node is cordoned. Scripts should use this instead of the reason, which is free text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cordon_cause: Option<cluster::CordonCause>,
    /// Whether the node is a witness. A witness can vote, but never has VMs, volumes or images, whatever its
    /// `scheduling` and `processor`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// Whether the node is a worker. A worker runs the VMs that are placed on it, but never votes and cannot manage the
    /// cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub worker: bool,
    /// The failure domain. Nodes in the same failure domain can fail together. Empty if not set.
    pub failure_domain: String,
    /// Number of logical CPUs.
    pub cpus: u32,
    /// Number of vCPUs allocated to VMs on the node, including incoming VMs.
    pub used_vcpus: u64,
    /// Memory capacity for VMs, in bytes.
    pub memory_bytes: u64,
    /// Memory allocated to VMs on the node, including incoming VMs, in bytes.
    pub used_memory_bytes: u64,
    /// Number of VMs on the node, including incoming VMs.
    pub guests: u64,
    /// Number of VMs that are running on other nodes in post-copy and may still need memory from this node.
    pub serves: u64,
    /// The CPU vendor.
    pub cpu_vendor: String,
    /// The accelerator that runs vCPUs on the node.
    #[serde(default)]
    pub processor: Processor,
    /// The highest x86-64 psABI level available to VMs on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_level: Option<String>,
    /// Pools that the node can access.
    pub pools: Vec<Named>,
    /// Networks that exist on the node.
    pub networks: Vec<Named>,
    /// The node's partial failures. Empty while it holds no lease.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<super::NodeCondition>,
    /// Current load. Present only when a single node is requested and that node reports its load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<NodeUsage>,
}

/// The load of the whole host, and the state of the jail for its VMs. It is measured on the node and is not part of the
/// cluster state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeUsage {
    /// The one-minute load average, in thousandths: the number of tasks running or waiting for a CPU or disk.
    pub load_permille: u32,
    /// Memory that processes can allocate without swapping, in bytes.
    pub available_bytes: u64,
    /// Protections missing from the jail for VM processes, one sentence each. Empty if the jail is complete, and absent
    /// if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jail_lacks: Option<Vec<String>>,
    /// The capacity and free space of the pools that the node can access.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolRoom>,
    /// Files in the node's local pools that do not belong to any of its volumes, each with its path and a reason. At most
    /// 100 are listed. The node never deletes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unexplained_files: Vec<String>,
    /// The node's Godwit version. Version `0126b1b` does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The node's wall-clock time when it responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<Time>,
    /// The highest feature level that the node supports. Absent below level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<u16>,
    /// Whether the daemon runs another binary than the one that is installed. Absent if the daemon cannot restart itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated: Option<bool>,
    /// The kernel's boot ID, which changes at each reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_id: Option<String>,
    /// How the node's VMs on the NAT network reach those on other nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nat_paths: Vec<NatPath>,
}

/// The path of VM traffic to some other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NatPath {
    /// The names of the nodes. Empty for all nodes that no other path lists.
    pub nodes: Vec<String>,
    /// The kernel tunnel in use; `off` if the forwarder carries the traffic.
    pub tunnel: crate::cluster::NatTunnel,
    /// Why no kernel tunnel is in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl NodeUsage {
    /// The highest feature level that the node supports. Of the releases that report none, only the later one reports its
    /// version.
    #[must_use]
    pub const fn supported_level(&self) -> crate::cluster::FeatureLevel {
        use crate::cluster::FeatureLevel;
        match (self.feature_level, &self.version) {
            (Some(level), _) => FeatureLevel(level),
            (None, Some(_)) => FeatureLevel::IMAGES,
            (None, None) => FeatureLevel::INITIAL,
        }
    }
}

/// The capacity and free space of a pool on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolRoom {
    /// The pool ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub pool: String,
    /// Size of the pool's file system, in bytes.
    pub total_bytes: u64,
    /// Free space, in bytes.
    pub free_bytes: u64,
    /// Maximum file size, in bytes. Absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub largest_file_bytes: Option<u64>,
}

/// The accelerator that runs vCPUs.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Processor {
    /// KVM hardware virtualization.
    #[default]
    Kvm,
    /// Godwit's emulator, which is many times slower than KVM.
    Software,
}

impl Processor {
    /// The name of the processor, as in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Software => "software",
        }
    }
}

impl From<cluster::NodeProcessor> for Processor {
    fn from(processor: cluster::NodeProcessor) -> Self {
        match processor {
            cluster::NodeProcessor::Kvm => Self::Kvm,
            cluster::NodeProcessor::Software { .. } => Self::Software,
        }
    }
}

/// Whether a node holds a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// The node holds a lease.
    Ready,
    /// The node was admitted and does not hold a lease yet.
    Joining,
    /// The node's lease has expired.
    Lost,
}

impl NodeState {
    /// Every state.
    pub const ALL: [Self; 3] = [Self::Ready, Self::Joining, Self::Lost];

    /// The name of the state, as in JSON.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Joining => "joining",
            Self::Lost => "lost",
        }
    }
}

impl From<cluster::NodeState> for NodeState {
    fn from(state: cluster::NodeState) -> Self {
        match state {
            cluster::NodeState::Ready => Self::Ready,
            cluster::NodeState::Joining => Self::Joining,
            cluster::NodeState::Lost => Self::Lost,
        }
    }
}

/// A node's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LeaseState {
    /// Whether the node holds the lease.
    pub held: bool,
    /// The incarnation number of the lease.
    pub incarnation: u64,
    /// Time from a renewal until the lease expires, in milliseconds.
    pub duration_ms: u32,
    /// Interval between renewals, in milliseconds.
    pub renew_ms: u32,
}

impl From<&cluster::Lease> for LeaseState {
    fn from(lease: &cluster::Lease) -> Self {
        Self {
            held: lease.state == cluster::LeaseState::Held,
            incarnation: lease.incarnation.get(),
            duration_ms: lease.profile.duration_ms,
            renew_ms: lease.profile.renew_ms,
        }
    }
}

/// Whether VMs can be placed on a node: `"enabled"`, `{"cordoned": {"reason": "..."}}` or
/// `{"draining": {"operation": "..."}}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Scheduling {
    /// New VMs can be placed on the node.
    Enabled,
    /// No new VMs are placed on the node. Existing VMs stay on it.
    Cordoned {
        /// The reason given for the cordon.
        reason: String,
    },
    /// No new VMs are placed on the node, and existing VMs are migrated to other nodes.
    Draining {
        /// The ID of the drain operation.
        #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
        operation: String,
    },
}

impl From<&cluster::Scheduling> for Scheduling {
    fn from(scheduling: &cluster::Scheduling) -> Self {
        match scheduling {
            cluster::Scheduling::Enabled => Self::Enabled,
            cluster::Scheduling::Cordoned { reason, .. } => Self::Cordoned {
                reason: reason.clone(),
            },
            cluster::Scheduling::Draining { operation } => Self::Draining {
                operation: operation.to_string(),
            },
        }
    }
}

/// `POST /v1/nodes/{node}/cordon`: cordons a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Cordon {
    /// A human-readable reason.
    #[serde(default)]
    pub reason: String,
}

/// `PUT /v1/nodes/{node}/labels`: replaces all labels of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ReplaceLabels {
    /// The labels.
    pub labels: LabelMap,
    /// The node revision that the client last read. The request is rejected if the node has changed since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}
