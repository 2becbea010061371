//! Pools whose volumes are Ceph RBD images.

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use super::MachineDisk;

/// How nodes reach a Ceph pool. The key is not part of the cluster state.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RbdPool {
    /// The name of the pool in Ceph.
    pub pool: String,
    /// The Ceph user, without `client.`.
    pub user: String,
    /// Ceph client options, including `fsid` and `mon_host`.
    pub options: BTreeMap<String, String>,
    /// The SHA-256 of the user's key, with which a node verifies the key that it receives.
    pub key_digest: [u8; 32],
}

impl RbdPool {
    /// Precedes the Ceph pool's name in [`Pool::path`](super::Pool::path). No directory of a pool starts with it.
    pub const PATH_PREFIX: &str = "rbd:";
    /// The size limit of a volume, which bounds the memory for its object map.
    pub const MAX_VOLUME_BYTES: u64 = 64 << 40;
}

impl MachineDisk {
    /// Whether the disk is an RBD image.
    #[must_use]
    pub fn is_rbd(&self) -> bool {
        self.pool.starts_with(RbdPool::PATH_PREFIX)
    }
}
