//! Requests as released versions define them. A new field would break the programs that construct one, so it goes into a successor.

use serde::{Deserialize, Serialize};

use super::{CreateRequest, Pool, PoolKind};

/// [`NewPool`](super::NewPool) without `verify_reads`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreatePoolWithOptions {
    /// The name.
    pub name: String,
    /// Whether the pool is local to each node or shared between nodes.
    pub kind: PoolKind,
    /// The absolute path of the pool on every node that can access it. A local pool can use `guest-volumes` instead,
    /// which is a directory that each node creates in its data directory. An RBD pool has no path.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub path: String,
    /// For an RBD pool, the name of the pool in Ceph.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rbd_pool: Option<String>,
    /// For an RBD pool, how nodes connect to Ceph.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ceph: Option<super::CephAccess>,
    /// For a local pool without `path`: each node creates an XFS in a file of this size, in bytes. Requires feature level 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// For a local pool, whether VMs and replicas bypass the page cache. Requires feature level 4.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub direct_io: bool,
}

/// [`ConfigurePool`](super::ConfigurePool) without `verify_reads`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetPool {
    /// The size of a file-backed pool on each node, in bytes. It cannot shrink.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Whether VMs and replicas bypass the page cache. It applies fully once a VM has started or migrated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direct_io: Option<bool>,
}

/// [`NewSnapshot`](super::NewSnapshot) without `description`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateSnapshot {
    /// The name, unique for the VM.
    pub name: String,
    /// Whether to include the memory of the running VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub memory: bool,
}

/// [`RestoreFromBackup`](super::RestoreFromBackup) without `skip_damaged` and `replace`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreBackup {
    /// The complete ID of the backup.
    pub backup: String,
    /// The name of the new VM. The default is the original name, which must be free.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The pool for all disks. The default is the pool with the original name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The network for the NICs whose network does not exist or, if all exist, for all NICs. The default is the network with the original name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The node that writes the disks. By default the scheduler chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The number of replicas in a local pool. The default is the original number, as far as there are nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Whether to omit the NICs, labels and failover policy, for a test of the backup.
    #[serde(default)]
    pub isolated: bool,
}

/// [`BackupFileQuery`](super::BackupFileQuery) without `lost`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadBackupFiles {
    /// The complete ID of the backup.
    pub backup: String,
    /// The path in the guest.
    pub path: String,
    /// The ID of a disk. The default is the one with the root file system.
    pub disk: Option<String>,
    /// The number of a partition, or 0 for a whole disk. The path is then relative to its file system.
    pub partition: Option<u32>,
    /// Whether to send data and subdirectories too.
    #[serde(default)]
    pub content: bool,
}

impl CreateRequest for CreatePoolWithOptions {
    type Resource = Pool;
}
