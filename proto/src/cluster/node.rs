//! Members of the cluster.

use rkyv::{Archive, Deserialize, Serialize};

use super::version_1::NodeCpuV1;
use super::{Meta, NodeCertificate, NodeCpu};
use crate::field::{self, Required};
use crate::id::{NetworkId, NodeId, OperationId, PoolId};
use crate::record;
use crate::record::Kind;

/// A member of the cluster. `Cpu` is another type only in version 1 of the record.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Node<Cpu = NodeCpu> {
    /// Its id.
    pub id: NodeId,
    /// Name, labels, age.
    pub meta: Meta,
    /// The host and port at which other nodes reach it.
    pub address: String,
    /// SHA-256 of the certificate with which it joined. See [`Node::current_certificate`].
    pub certificate: [u8; 32],
    /// Its resources for guests.
    pub capacity: Capacity,
    /// The features of its processors.
    pub cpu: Cpu,
    /// The failure domain, such as a rack or a power feed: nodes in the same one can fail together.
    /// Empty if there is none.
    pub failure_domain: String,
    /// Pools that the node can access.
    pub pools: Vec<PoolId>,
    /// Networks that exist on the node.
    pub networks: Vec<NetworkId>,
    /// Whether the node holds a lease.
    pub state: NodeState,
    /// Whether guests may be placed on it.
    pub scheduling: Scheduling,
    /// See [`Node::current_certificate`].
    #[rkyv(with = Required<{ field::name("node.rotation") }, 3>)]
    pub rotation: Option<Box<NodeCertificate>>,
}
record!(Node, Kind::Node, version = 2, previous = Node<NodeCpuV1>);

impl Node {
    /// Whether the node only takes part in consensus: it has no VMs, volumes or images.
    #[must_use]
    pub const fn is_witness(&self) -> bool {
        self.cpu.witness
    }

    /// Whether the node may have the keys of RBD pools.
    #[must_use]
    pub fn may_have_ceph_keys(&self) -> bool {
        self.may_have_keys("ceph-keys")
    }

    /// Whether the node may have the keys and credentials of backup targets.
    #[must_use]
    pub fn may_have_backup_keys(&self) -> bool {
        self.may_have_keys("backup-keys")
    }

    /// These keys open the data of all VMs, so a worker needs a label, which only an administrator can set.
    fn may_have_keys(&self, label: &str) -> bool {
        !self.is_witness()
            && (!self.id.is_worker() || self.meta.labels.value(label) == Some("allow"))
    }
}

/// A node's resources for guests.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capacity {
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// The part of it that is not available to guests, in bytes.
    pub reserved_bytes: u64,
    /// The number of logical processors.
    pub cpus: u32,
}

/// Whether a node may run guests that could be started elsewhere.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node holds a lease.
    Ready,
    /// The node was admitted and holds no lease yet.
    Joining,
    /// The node's lease has lapsed: its guests that need one are paused or gone.
    Lost,
}

/// Whether guests may be placed on a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Scheduling {
    /// New guests may be placed on the node.
    Enabled,
    /// No new guests are placed on the node; its guests stay.
    Cordoned {
        /// The reason, for people.
        reason: String,
    },
    /// No new guests are placed on the node, and its guests are migrated away.
    Draining {
        /// The drain operation.
        operation: OperationId,
    },
}
