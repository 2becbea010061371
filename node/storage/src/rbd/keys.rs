//! The Ceph keys of this node. Each file is named after the digest that the cluster state has.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

use godwit_proto::cluster::RbdPool;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_rbd::Key;
use ring::digest::{SHA256, digest};
use tempfile::NamedTempFile;

use crate::Storage;

/// A key is stored before its pool is committed, so a new one is kept for this long.
const MIN_AGE: Duration = Duration::from_secs(600);

impl Storage {
    /// The directory of the Ceph keys in the data directory.
    pub const CEPH_KEYS: &str = "ceph-keys";

    /// The key of a pool, if this node has an intact copy.
    #[must_use]
    pub fn ceph_key(&self, rbd: &RbdPool) -> Option<Key> {
        let key = Key(fs::read_to_string(self.key_path(rbd)).ok()?);
        (digest_of(&key) == rbd.key_digest).then_some(key)
    }

    /// Stores the key of a pool durably, readable only by this user.
    ///
    /// # Errors
    /// It is not the pool's key, or cannot be written.
    pub fn store_ceph_key(&self, rbd: &RbdPool, key: &Key) -> Result<(), CodedError> {
        if digest_of(key) != rbd.key_digest {
            return Err(CodedError::new(
                ErrorCode::PeerProtocol,
                "the received Ceph key is not the pool's",
            ));
        }
        let dir = self.data_dir().join(Self::CEPH_KEYS);
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let mut file = NamedTempFile::new_in(&dir)?;
            file.write_all(key.0.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(self.key_path(rbd))?;
            File::open(&dir)?.sync_all()?;
            File::open(self.data_dir())?.sync_all()
        };
        write().map_err(|error| {
            CodedError::new(
                ErrorCode::Disk,
                format!("cannot store the Ceph key in {}: {error}", dir.display()),
            )
            .with_fix("check that the node's data directory is writable and has free space")
        })
    }

    /// Whether this node stores any Ceph key.
    #[must_use]
    pub fn has_ceph_keys(&self) -> bool {
        self.key_files().next().is_some()
    }

    /// Deletes the keys that none of `pools` uses, which must come from the latest cluster state.
    pub fn prune_ceph_keys(&self, pools: &[RbdPool]) {
        for path in self.key_files() {
            let modified = fs::metadata(&path).and_then(|file| file.modified());
            if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > MIN_AGE))
                && pools.iter().all(|rbd| self.key_path(rbd) != path)
                && let Err(error) = fs::remove_file(&path)
            {
                tracing::warn!(%error, path = %path.display(), "cannot delete an unused Ceph key");
            }
        }
    }

    fn key_files(&self) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.data_dir().join(Self::CEPH_KEYS));
        entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    }

    fn key_path(&self, rbd: &RbdPool) -> PathBuf {
        self.data_dir()
            .join(Self::CEPH_KEYS)
            .join(data_encoding::HEXLOWER.encode(&rbd.key_digest))
    }
}

pub(super) fn digest_of(key: &Key) -> [u8; 32] {
    digest(&SHA256, key.0.as_bytes())
        .as_ref()
        .try_into()
        .expect("a SHA-256 has 32 bytes")
}
