//! The Ceph keys of this node. Each file is named after the digest that the cluster state has.
//!
//! A file named after a pool's ID has the user and the digest that last worked. They apply until a new key arrives.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use godwit_proto::cluster::{Pool, RbdPool};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_rbd::Key;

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
        self.write_key_file(&self.key_path(rbd), key.0.as_bytes())
    }

    /// The access to a pool and its key. While the current key is missing, these are the previous user and key.
    pub(super) fn ceph_access(&self, pool: &Pool) -> Option<(RbdPool, Key)> {
        let with_key = |rbd: RbdPool| self.ceph_key(&rbd).map(|key| (rbd, key));
        with_key(pool.rbd.clone()?).or_else(|| with_key(self.recorded_access(pool)?))
    }

    /// Records that Ceph has accepted `rbd` for this pool.
    pub(super) fn record_access(&self, pool: &Pool, rbd: &RbdPool) -> Result<(), CodedError> {
        if self.recorded_access(pool).as_ref() == Some(rbd) {
            return Ok(());
        }
        let record = serde_json::json!([rbd.user, rbd.key_digest]).to_string();
        self.write_key_file(&self.record_path(pool), record.as_bytes())
    }

    fn recorded_access(&self, pool: &Pool) -> Option<RbdPool> {
        let record = fs::read(self.record_path(pool)).ok()?;
        let (user, key_digest) = serde_json::from_slice(&record).ok()?;
        Some(RbdPool {
            user,
            key_digest,
            ..pool.rbd.clone()?
        })
    }

    fn write_key_file(&self, path: &Path, content: &[u8]) -> Result<(), CodedError> {
        let dir = self.data_dir().join(Self::CEPH_KEYS);
        self.write_private_file(&dir, path, content)
            .map_err(|error| {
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
    pub fn prune_ceph_keys(&self, pools: &[Pool]) {
        let mut used = Vec::new();
        for pool in pools {
            let accesses = [pool.rbd.clone(), self.recorded_access(pool)];
            used.extend(accesses.iter().flatten().map(|rbd| self.key_path(rbd)));
            used.push(self.record_path(pool));
        }
        for path in self.key_files() {
            let modified = fs::metadata(&path).and_then(|file| file.modified());
            if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > MIN_AGE))
                && !used.contains(&path)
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

    fn record_path(&self, pool: &Pool) -> PathBuf {
        self.data_dir()
            .join(Self::CEPH_KEYS)
            .join(pool.id.to_string())
    }

    fn key_path(&self, rbd: &RbdPool) -> PathBuf {
        self.data_dir()
            .join(Self::CEPH_KEYS)
            .join(data_encoding::HEXLOWER.encode(&rbd.key_digest))
    }
}

pub(super) fn digest_of(key: &Key) -> [u8; 32] {
    Storage::secret_digest(&key.0)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::UNIX_EPOCH;

    use godwit_proto::cluster::PoolKind;

    use super::*;
    use crate::test_node;

    #[test]
    fn the_previous_ceph_key_is_used_and_kept_until_the_new_one_arrives() {
        let (_dir, path, layout) = test_node::layout();
        let storage = test_node::open(&layout, b"ca");
        let [old, new] = ["old", "new"].map(|name| RbdPool {
            pool: "rbd".into(),
            user: name.into(),
            options: [].into(),
            key_digest: digest_of(&Key(name.into())),
        });
        let access_after_pruning = |pool: &Pool| {
            for path in storage.key_files() {
                File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
            }
            storage.prune_ceph_keys(std::slice::from_ref(pool));
            storage.ceph_access(pool).unwrap().0
        };
        let mut pool = test_node::pool(&path, PoolKind::Rbd);
        pool.rbd = Some(old.clone());
        storage.store_ceph_key(&old, &Key("old".into())).unwrap();
        storage.record_access(&pool, &old).unwrap();

        pool.rbd = Some(new.clone());
        assert_eq!(access_after_pruning(&pool), old);
        storage.store_ceph_key(&new, &Key("new".into())).unwrap();
        assert_eq!(access_after_pruning(&pool), new);
        storage.record_access(&pool, &new).unwrap();
        assert_eq!(access_after_pruning(&pool), new);
        assert!(storage.ceph_key(&old).is_none());
        storage.prune_ceph_keys(&[]);
        assert!(!storage.has_ceph_keys());
    }
}
