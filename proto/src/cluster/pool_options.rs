//! The options of a local pool, and what each node reports about it (`docs/spec/pools.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{DesiredVolume, Node, Pool, ReplicaId};
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{NodeId, PoolId};

/// The options of a local pool.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolOptions {
    /// The size of a file-backed pool on each node. `None` for a pool in an existing directory.
    pub size_bytes: Option<u64>,
    /// Whether VMs and replicas bypass the page cache.
    pub direct_io: bool,
    /// Whether VMs check what they read against its digests (DIG-08).
    #[rkyv(with = Required<{ field::name("pool.verify") }, 5>)]
    pub verify_reads: bool,
}

/// A local pool on one node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolStatus {
    /// Whether its file system can share blocks between files.
    pub shares_blocks: bool,
    /// The size that a file-backed pool has reached.
    pub size_bytes: Option<u64>,
    /// Why a file-backed pool cannot be created, mounted or grown.
    pub error: Option<CodedError>,
}

/// A change of a local pool.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PoolChange {
    /// Register it.
    Create {
        /// Its name.
        name: String,
        /// Its directory; empty for a file-backed pool.
        path: String,
        /// Its options.
        options: PoolOptions,
    },
    /// Change the options that are given.
    Set {
        /// [`PoolOptions::size_bytes`].
        size_bytes: Option<u64>,
        /// [`PoolOptions::direct_io`].
        direct_io: Option<bool>,
        /// [`PoolOptions::verify_reads`].
        #[rkyv(with = Required<{ field::name("pool.set-verify") }, 5>)]
        verify_reads: Option<bool>,
    },
    /// A node's report.
    Report(NodeId, PoolStatus),
}

impl Pool {
    /// The directory of the file-backed pools, in a node's data directory.
    pub const FILES_DIR: &str = "pool-files";

    /// The [path](Pool::path) of a file-backed pool. It is below the mount point, so it does not exist while the file is not
    /// mounted (POOL-03).
    #[must_use]
    pub fn path_in_file(id: PoolId) -> String {
        format!("{}/{id}/volumes", Self::FILES_DIR)
    }

    /// Whether `path` is a result of [`Pool::path_in_file`].
    #[must_use]
    pub fn is_path_in_file(path: &str) -> bool {
        let id = path.split('/').nth(1).and_then(|id| id.parse().ok());
        id.is_some_and(|id| Self::path_in_file(id) == path)
    }
}

impl DesiredVolume {
    /// The replicas in those of its pools that use direct I/O.
    #[must_use]
    pub fn direct_replicas(&self) -> Vec<ReplicaId> {
        let is_direct = |id| {
            self.pools
                .iter()
                .any(|pool| pool.id == id && pool.options.direct_io)
        };
        let replicas = self
            .volume
            .replication
            .iter()
            .flat_map(|found| &found.replicas);
        replicas
            .filter(|replica| is_direct(replica.pool))
            .map(|replica| replica.id)
            .collect()
    }
}

impl Node {
    /// What the node has reported about a local pool. Nothing is reported below feature level 4.
    #[must_use]
    pub fn pool_status(&self, pool: PoolId) -> PoolStatus {
        let found = self.pool_reports.iter().find(|(id, _)| *id == pool);
        found.map(|(_, status)| status.clone()).unwrap_or_default()
    }
}
