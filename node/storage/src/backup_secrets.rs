//! The keys and credentials of backup targets. Each file is named after the digest that the cluster state has.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use data_encoding::HEXLOWER;
use godwit_proto::codes::{CodedError, ErrorCode};
use ring::digest::{SHA256, digest};
use tempfile::NamedTempFile;

use crate::Storage;

/// A secret is stored before its target is committed, so a new one is kept for this long.
const MIN_AGE: Duration = Duration::from_secs(600);

impl Storage {
    /// The directory of the secrets in the data directory.
    pub const BACKUP_SECRETS: &str = "backup-secrets";

    /// The digest of a secret.
    #[must_use]
    pub fn secret_digest(secret: &str) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest(&SHA256, secret.as_bytes()).as_ref());
        bytes
    }

    /// The secret with this digest, if this node has an intact copy.
    #[must_use]
    pub fn backup_secret(&self, digest: [u8; 32]) -> Option<String> {
        let secret = fs::read_to_string(self.secrets().join(HEXLOWER.encode(&digest))).ok();
        secret.filter(|secret| Self::secret_digest(secret) == digest)
    }

    /// Stores a secret durably, readable only by this user.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn store_backup_secret(&self, secret: &str) -> Result<(), CodedError> {
        let directory = self.secrets();
        let path = directory.join(HEXLOWER.encode(&Self::secret_digest(secret)));
        let stored = self.write_private_file(&directory, &path, secret.as_bytes());
        stored.map_err(|error| {
            CodedError::new(
                ErrorCode::Disk,
                format!(
                    "cannot store the key of a backup target in {}: {error}",
                    directory.display()
                ),
            )
            .with_fix("check that the data directory is writable and has free space")
        })
    }

    /// The files of the old secrets that are not among `used`.
    #[must_use]
    pub fn unused_backup_secrets(&self, used: &[[u8; 32]]) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.secrets()).into_iter().flatten().flatten();
        let unused = entries.filter(|entry| {
            let age = entry
                .metadata()
                .and_then(|found| found.modified())
                .ok()
                .and_then(|time| time.elapsed().ok());
            age.is_some_and(|age| age > MIN_AGE)
                && used
                    .iter()
                    .all(|digest| entry.file_name() != *HEXLOWER.encode(digest))
        });
        unused.map(|entry| entry.path()).collect()
    }

    /// Durably replaces `path` in `dir`, a subdirectory of the data directory. Only this user can read either.
    pub(crate) fn write_private_file(
        &self,
        dir: &Path,
        path: &Path,
        content: &[u8],
    ) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let mut file = NamedTempFile::new_in(dir)?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        File::open(dir)?.sync_all()?;
        File::open(self.data_dir())?.sync_all()
    }

    fn secrets(&self) -> PathBuf {
        self.data_dir().join(Self::BACKUP_SECRETS)
    }
}
