//! Pools, volumes, networks.

use serde::{Deserialize, Serialize};

use super::{Named, Seed, Time, is_zero};
use crate::cluster;

/// Whether the nodes share the files of a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PoolKind {
    /// Each node has its own files.
    Local,
    /// All nodes have the same files.
    Shared,
}

impl From<cluster::PoolKind> for PoolKind {
    fn from(kind: cluster::PoolKind) -> Self {
        match kind {
            cluster::PoolKind::Local => Self::Local,
            cluster::PoolKind::Shared => Self::Shared,
        }
    }
}

impl From<PoolKind> for cluster::PoolKind {
    fn from(kind: PoolKind) -> Self {
        match kind {
            PoolKind::Local => Self::Local,
            PoolKind::Shared => Self::Shared,
        }
    }
}

/// `POST /v1/pools`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreatePool {
    /// Its name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// Whether the nodes share its files.
    pub kind: PoolKind,
    /// Its absolute path on every node that can access it. Or `guest-volumes`, for a local pool: the directory of that name
    /// in each node's own data directory, which the nodes create.
    pub path: String,
}

/// A pool: a directory in which volumes are files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Pool {
    /// Its id.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// Its name.
    pub name: String,
    /// The revision at which the pool last changed.
    pub revision: u64,
    /// When the pool was created.
    pub created: Time,
    /// Whether the nodes share its files.
    pub kind: PoolKind,
    /// Its path on every node that can access it. The relative path `guest-volumes` is in each node's own data directory;
    /// `data_dir` of `GET /v1/cluster` has that of the responding node.
    pub path: String,
    /// The nodes that can access it.
    pub nodes: Vec<Named>,
}

/// `POST /v1/volumes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateVolume {
    /// Its name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// Its pool, by name or id.
    pub pool: String,
    /// The node that stores the volume, by name or id. Required for a local pool, and only allowed
    /// there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Its size in bytes. With `image` it may be larger than the image, or 0 for the size of the image. With `seed` it
    /// is 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub size_bytes: u64,
    /// The image whose content the volume gets, by name or id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// What cloud-init reads at the first start of a guest. The volume holds that alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<Seed>,
    /// Whether the client puts the volume's file into the pool itself. No VM starts from the volume until it is there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub content_follows: bool,
}

/// A volume: a raw disk image in a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Volume {
    /// Its id, which is also its file's name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// Its name.
    pub name: String,
    /// The revision at which the volume last changed.
    pub revision: u64,
    /// When the volume was created.
    pub created: Time,
    /// Its pool.
    pub pool: Named,
    /// The node that stores the volume, if its pool is local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Named>,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// The guest to which the volume is attached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attached: Option<Named>,
    /// Whether the volume is being deleted: a node still has to remove its image.
    pub deleting: bool,
    /// Present while another node may have a newer copy after an interrupted migration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_doubt: Option<VolumeDoubt>,
}

/// Why the cluster cannot tell which copy of a volume is current. Both copies are kept meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeDoubt {
    /// The node that may have a newer copy.
    pub node: Named,
    /// What happened, and how to choose a copy.
    pub message: String,
}

/// `POST /v1/networks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    /// Its name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// The name of the bridge on every node that has it.
    pub bridge: String,
}

/// A network: a bridge that exists on nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Network {
    /// Its id.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// Its name.
    pub name: String,
    /// The revision at which the network last changed.
    pub revision: u64,
    /// When the network was created.
    pub created: Time,
    /// The name of the bridge on every node that has it.
    pub bridge: String,
    /// The nodes that have the bridge.
    pub nodes: Vec<Named>,
}
