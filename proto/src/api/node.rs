//! The nodes of a cluster.

use serde::{Deserialize, Serialize};

use super::{LabelMap, Named, Time};
use crate::cluster;

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Node {
    /// Its id.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// Its name.
    pub name: String,
    /// Its labels.
    pub labels: LabelMap,
    /// The revision at which the node last changed.
    pub revision: u64,
    /// How often the desired state of the node changed.
    pub generation: u64,
    /// When the node joined.
    pub created: Time,
    /// The host and port at which other nodes reach it.
    pub address: String,
    /// SHA-256 of its certificate, in hexadecimal digits.
    pub certificate: String,
    /// Whether the node holds a lease.
    pub state: NodeState,
    /// Its lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseState>,
    /// Whether guests may be placed on it.
    pub scheduling: Scheduling,
    /// The failure domain: nodes in the same one can fail together. Empty if there is none.
    pub failure_domain: String,
    /// Its logical processors.
    pub cpus: u32,
    /// vCPUs of the guests that are on the node or will be.
    pub used_vcpus: u64,
    /// Bytes of memory for guests.
    pub memory_bytes: u64,
    /// Bytes of memory of the guests that are on the node or will be.
    pub used_memory_bytes: u64,
    /// The number of guests that are on the node or will be.
    pub guests: u64,
    /// The number of guests that run elsewhere in post-copy and may still need memory from this node.
    pub serves: u64,
    /// The vendor of its processors.
    pub cpu_vendor: String,
    /// What runs the vCPUs of its guests.
    #[serde(default)]
    pub processor: Processor,
    /// The highest level of the x86-64 psABI that guests can have on the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_level: Option<String>,
    /// Pools that the node can access.
    pub pools: Vec<Named>,
    /// Networks that exist on the node.
    pub networks: Vec<Named>,
    /// The current load. Present only if one node is requested, and if it reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<NodeUsage>,
}

/// The load of a machine with everything that runs on it, and the state of the jail around its
/// guests. Measured on the node and not part of the cluster's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeUsage {
    /// Load average of the last minute, in thousandths: the number of tasks that ran or waited for a
    /// processor or a disk.
    pub load_permille: u32,
    /// Bytes of memory that programs can allocate without swapping.
    pub available_bytes: u64,
    /// Missing parts of the jail around the processes of guests, a sentence for each; empty if the
    /// jail is complete. Absent if not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jail_lacks: Option<Vec<String>>,
    /// How much room the pools have that it reaches.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolRoom>,
    /// Files in its local pools that are none of its volumes, each as its path and a reason; at most 100. The node
    /// never deletes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unexplained_files: Vec<String>,
    /// The version of its program. Absent if it is of a build that does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The time of day by its clock when it answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock: Option<Time>,
}

/// How much room a pool has on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolRoom {
    /// The pool's id.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub pool: String,
    /// Bytes of its file system.
    pub total_bytes: u64,
    /// Bytes that are free there.
    pub free_bytes: u64,
    /// Bytes of the largest file that can be there. Absent when it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub largest_file_bytes: Option<u64>,
}

/// The kinds of processor that run vCPUs.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Processor {
    /// KVM, on the host's own processors.
    #[default]
    Kvm,
    /// Godwit's software processor, many times slower.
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
    /// The node was admitted and holds no lease yet.
    Joining,
    /// The node's lease has lapsed.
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

/// The lease of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LeaseState {
    /// Whether the node holds the lease.
    pub held: bool,
    /// The incarnation of the lease.
    pub incarnation: u64,
    /// From a renewal to the end of the lease, in milliseconds.
    pub duration_ms: u32,
    /// The interval of renewals, in milliseconds.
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

/// Whether guests may be placed on a node: `"enabled"`, `{"cordoned": {"reason": "..."}}` or
/// `{"draining": {"operation": "..."}}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Scheduling {
    /// New guests may be placed on the node.
    Enabled,
    /// No new guests are placed on the node; its guests stay.
    Cordoned {
        /// The reason that was given.
        reason: String,
    },
    /// No new guests are placed on the node, and its guests are migrated away.
    Draining {
        /// The drain's id.
        #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
        operation: String,
    },
}

impl From<&cluster::Scheduling> for Scheduling {
    fn from(scheduling: &cluster::Scheduling) -> Self {
        match scheduling {
            cluster::Scheduling::Enabled => Self::Enabled,
            cluster::Scheduling::Cordoned { reason } => Self::Cordoned {
                reason: reason.clone(),
            },
            cluster::Scheduling::Draining { operation } => Self::Draining {
                operation: operation.to_string(),
            },
        }
    }
}

/// `POST /v1/nodes/{node}/cordon`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Cordon {
    /// The reason, for people.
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
    /// The revision of the node that the client read; the request is refused if it has changed
    /// since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}
