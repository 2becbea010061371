//! Pools, volumes, networks.

use serde::{Deserialize, Serialize};

use super::{Named, Seed, Time, is_zero};
use crate::cluster;

/// Whether the pool is local to each node or shared between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PoolKind {
    /// Each node has its own files.
    Local,
    /// All nodes access the same files.
    Shared,
    /// The volumes are Ceph RBD images. Requires feature level 3.
    Rbd,
}

impl From<cluster::PoolKind> for PoolKind {
    fn from(kind: cluster::PoolKind) -> Self {
        match kind {
            cluster::PoolKind::Local => Self::Local,
            cluster::PoolKind::Shared => Self::Shared,
            cluster::PoolKind::Rbd => Self::Rbd,
        }
    }
}

impl From<PoolKind> for cluster::PoolKind {
    fn from(kind: PoolKind) -> Self {
        match kind {
            PoolKind::Local => Self::Local,
            PoolKind::Shared => Self::Shared,
            PoolKind::Rbd => Self::Rbd,
        }
    }
}

/// `POST /v1/pools`: the storage pool to create. See also [`NewPool`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreatePool {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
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
}

/// `POST /v1/pools`: the storage pool to create.
// A field in `CreatePool` would break the programs that construct it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "CreatePool")
)]
#[serde(deny_unknown_fields)]
pub struct NewPool {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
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
    /// For a local pool, whether VMs check what they read against its digests. Requires feature level 5.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verify_reads: bool,
}

/// `PUT /v1/pools/{pool}/options`: the options of a local pool. Absent fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "SetPool")
)]
#[serde(deny_unknown_fields)]
pub struct ConfigurePool {
    /// The size of a file-backed pool on each node, in bytes. No file shrinks, so it cannot be below the smallest one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Whether VMs and replicas bypass the page cache. It applies fully once a VM has started or migrated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub direct_io: Option<bool>,
    /// Whether VMs check what they read against its digests. Requires feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_reads: Option<bool>,
}

/// A storage pool: a directory that holds volumes as files, or a Ceph pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Pool {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the pool last changed.
    pub revision: u64,
    /// When the pool was created.
    pub created: Time,
    /// Whether the pool is local to each node or shared between nodes.
    pub kind: PoolKind,
    /// The path of the pool on every node that can access it. A relative path is resolved against each
    /// node's data directory. `GET /v1/cluster` returns the responding node's data directory in `data_dir`.
    /// For an RBD pool, this is `rbd:` and the name of the pool in Ceph.
    pub path: String,
    /// The nodes that can access the pool.
    pub nodes: Vec<Named>,
    /// The size of a file-backed pool on each node, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Whether direct I/O is enabled for a local pool.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub direct_io: bool,
    /// Whether VMs check what they read from a local pool against its digests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verify_reads: bool,
    /// A local pool on each node that can access it or has failed to set it up. Absent below feature level 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub status: Vec<PoolStatus>,
}

/// A local pool on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolStatus {
    /// The node.
    pub node: Named,
    /// Whether the file system can share blocks between volumes, snapshots and clones.
    pub shares_blocks: bool,
    /// The size that a file-backed pool has reached, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Why a file-backed pool cannot be created, mounted or grown. The node keeps trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<super::Failure>,
}

/// `POST /v1/volumes`: the volume to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewNameInProject"))]
    pub name: String,
    /// The pool, by name or ID.
    pub pool: String,
    /// The node that stores the volume, by name or ID. Required for a local pool, and not allowed for a shared pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The size, in bytes. With `image`, it can be larger than the image, or 0 to use the image size. With `seed`, it
    /// must be 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub size_bytes: u64,
    /// The image to copy into the volume, by name or ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The cloud-init data for a VM's first boot. The volume contains only this data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<Seed>,
    /// Whether the client will place the volume's file in the pool itself. No VM can start from the volume until the file
    /// exists.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub content_follows: bool,
    /// The number of replicas in a local pool, 1 to 3. The default is 1. More require feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
}

impl CreateVolume {
    /// A request for an empty volume. A local pool also needs `node`.
    #[must_use]
    pub fn new(name: impl Into<String>, pool: impl Into<String>, size_bytes: u64) -> Self {
        Self {
            name: name.into(),
            pool: pool.into(),
            node: None,
            size_bytes,
            image: None,
            seed: None,
            content_follows: false,
            replicas: None,
        }
    }
}

/// A volume: a raw disk image in a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Volume {
    /// The ID. It is also the name of the volume's file, until a rollback; see `file_id`.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the volume last changed.
    pub revision: u64,
    /// When the volume was created.
    pub created: Time,
    /// The pool that contains the volume.
    pub pool: Named,
    /// The node that stores the volume or its primary replica, if its pool is local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Named>,
    /// The size, in bytes.
    pub size_bytes: u64,
    /// The VM that the volume is attached to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached: Option<Named>,
    /// The disk of a backup that it presents, read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<super::VolumeBackup>,
    /// Whether the volume is being deleted. A node has yet to remove its image file.
    pub deleting: bool,
    /// Present while another node may have a newer copy after an interrupted migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_doubt: Option<VolumeDoubt>,
    /// The replicas. Absent if the pool is not local, or if the volume is being deleted or has not been converted since an
    /// upgrade.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<super::Replication>,
    /// The snapshot that the volume belongs to, or the job that is writing it. It cannot be attached or deleted then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<super::ObjectName>,
    /// The name of the volume's file, if a rollback has replaced the original one.
    /// Requires the request header `Godwit-Feature-Level: 4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_id: Option<String>,
    /// The original volume, if this one was created by restoring its VM under the same name. Further restores keep it.
    /// Requires the request header `Godwit-Feature-Level: 4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<Named>,
    /// The retained copies of the volume that can be restored.
    /// Requires the request header `Godwit-Feature-Level: 4`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retained: Vec<Named>,
}

impl Volume {
    /// The name of the volume's file in its pool.
    #[must_use]
    pub fn file_name(&self) -> &str {
        self.file_id.as_ref().unwrap_or(&self.id)
    }
}

/// The reason the cluster cannot determine which copy of a volume is current. Both copies are kept until this is
/// resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeDoubt {
    /// The node that may have a newer copy.
    pub node: Named,
    /// What happened, and how to choose a copy.
    pub message: String,
}
