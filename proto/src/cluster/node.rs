//! Members of the cluster.

use rkyv::{Archive, Deserialize, Serialize};

use super::version_1::NodeCpuV1;
use super::{Labels, Meta, NodeCertificate, NodeCpu, released_text};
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
    /// The keys that an administrator has allowed a worker to have. `None` for other nodes, and below feature level 4.
    #[rkyv(with = Required<{ field::name("node.keys") }, 4>)]
    pub keys: Option<KeyAccess>,
    /// See [`Node::pool_status`].
    #[rkyv(with = Required<{ field::name("node.pool_status") }, 4>)]
    pub pool_reports: Vec<(PoolId, super::PoolStatus)>,
    /// The problems that the node has found on its host.
    #[rkyv(with = Required<{ field::name("node.findings") }, 4>)]
    pub findings: Vec<super::HostFinding>,
    /// Its partial failures, by fault. They are outdated while the node holds no lease.
    #[rkyv(with = Required<{ field::name("node.conditions") }, 5>)]
    pub conditions: Vec<super::Condition>,
    /// The baseline that it should meet, while its CPU is below that. It then lowers no other host's baseline.
    #[rkyv(with = Required<{ field::name("node.missed_cpu") }, 5>)]
    pub missed_baseline: Option<Box<super::CpuFeatures>>,
    /// The latest preparation of its drain.
    #[rkyv(with = Required<{ field::name("node.preparation") }, 5>)]
    pub preparation: Option<Box<super::Preparation>>,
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
        self.key_access().ceph
    }

    /// Whether the node may have the keys and credentials of backup targets.
    #[must_use]
    pub fn may_have_backup_keys(&self) -> bool {
        self.key_access().backup
    }

    /// Why the node is cordoned, if it is.
    #[must_use]
    pub fn cordon_cause(&self) -> Option<CordonCause> {
        let Scheduling::Cordoned { reason, cause } = &self.scheduling else {
            return None;
        };
        Some(cause.unwrap_or_else(|| released_text::cordon_cause(reason)))
    }

    /// Whether an [`OwnCordon`] is possible: no operator has cordoned or drained the node.
    #[must_use]
    pub fn may_change_own_cordon(&self) -> bool {
        self.scheduling == Scheduling::Enabled
            || self.cordon_cause() == Some(CordonCause::HostShutdown)
    }

    fn key_access(&self) -> KeyAccess {
        match (self.is_witness(), self.id.is_worker()) {
            (true, _) => KeyAccess::default(),
            (false, false) => KeyAccess {
                ceph: true,
                backup: true,
            },
            (false, true) => self
                .keys
                .unwrap_or_else(|| KeyAccess::from_labels(&self.meta.labels)),
        }
    }
}

/// The keys that a node may have. They open the data of all VMs, so a worker has none by default.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyAccess {
    /// The keys of RBD pools.
    pub ceph: bool,
    /// The keys and credentials of backup targets.
    pub backup: bool,
}

impl KeyAccess {
    /// What an administrator allows by giving a worker these labels.
    #[must_use]
    pub fn from_labels(labels: &Labels) -> Self {
        let allows = |key| labels.value(key) == Some("allow");
        Self {
            ceph: allows("ceph-keys"),
            backup: allows("backup-keys"),
        }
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
        /// `None` below feature level 4. Read it with [`Node::cordon_cause`].
        #[rkyv(with = Required<{ field::name("cordon.cause") }, 4>)]
        cause: Option<CordonCause>,
    },
    /// No new guests are placed on the node, and its guests are migrated away.
    Draining {
        /// The drain operation.
        operation: OperationId,
    },
}

keywords! {
    /// Why a node is cordoned.
    pub enum CordonCause {
        /// A user requested it.
        Requested = "requested",
        /// Its drain has completed.
        Drained = "drained",
        /// Its drain was aborted.
        DrainAborted = "drain-aborted",
        /// Its host is shutting down. The node uncordons itself when it is back.
        HostShutdown = "host-shutdown",
    }
}

/// A change of a node's cordon on its own behalf. It never replaces or lifts an operator's cordon or drain.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum OwnCordon {
    /// Its host is shutting down, whether or not failover capacity is left.
    HostShutdown,
    /// A worker's [`NodeCommand::Cordon`](super::NodeCommand::Cordon).
    Set {
        /// The reason, for people.
        reason: String,
        /// Whether the capacity that is reserved for failover (N+1) may be used.
        use_reserve: bool,
    },
    /// A worker's [`NodeCommand::Uncordon`](super::NodeCommand::Uncordon).
    Lift,
}
