//! Why an operation on a repository failed.

use std::io;

/// Why an operation on a repository failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The location is neither a directory nor an S3 URL.
    #[error("invalid backup location: {0}")]
    Location(String),
    /// A file is not in the repository.
    #[error("{0} is missing from the repository")]
    Missing(String),
    /// The location has no repository.
    #[error("there is no repository at {0}")]
    NoRepository(String),
    /// A repository cannot be created where one has lost its `config` file.
    #[error("{0} contains backup data, but no config file")]
    Incomplete(String),
    /// No key of the repository opens with the password.
    #[error("wrong password for the repository at {0}")]
    WrongPassword(String),
    /// The stored key does not open the repository.
    #[error(
        "the repository at {0} is not the one that this target was created with, or its config file is damaged"
    )]
    OtherRepository(String),
    /// The repository has another format.
    #[error("the repository has format version {0}, but only version 2 is supported")]
    Version(u32),
    /// A file or a chunk does not have the content that its ID promises.
    #[error("{0} is damaged")]
    Damaged(String),
    /// Data that backups need cannot be read.
    #[error("data is missing or damaged in these backups: {0}")]
    Lost(String),
    /// Another process uses the repository.
    #[error("the repository is locked by {0}")]
    Locked(String),
    /// Another process may have removed data that this one relies on.
    #[error("the lock on the repository expired or was removed")]
    LockLost,
    /// The directory failed.
    #[error("cannot {operation} {path}")]
    Io {
        /// What failed.
        operation: &'static str,
        /// The file.
        path: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The S3 server rejected a request, or did not respond.
    #[error("cannot {operation} {path}: {reason}")]
    S3 {
        /// What failed.
        operation: &'static str,
        /// The object.
        path: String,
        /// The standard HTTP status for the cause, if there was a response: 401 for invalid credentials, 403 for a denied
        /// permission and 507 for a full bucket, whichever status the service uses.
        status: Option<u16>,
        /// The server's message, or that of the connection.
        reason: String,
    },
    /// The disk that is backed up or restored failed.
    #[error("cannot access the disk")]
    Disk(#[source] io::Error),
}

impl Error {
    /// What the operator can do.
    #[must_use]
    pub fn fix(&self) -> &'static str {
        match self {
            Self::Location(_) => "use an absolute path, or s3://BUCKET/PATH",
            Self::NoRepository(_) | Self::OtherRepository(_) => {
                "check that the same file system is mounted there on every node, or that the bucket still has the repository"
            }
            Self::Incomplete(_) => "restore the config file, or choose an empty location",
            Self::WrongPassword(_) => "use the password that the repository was created with",
            Self::Version(_) => "upgrade it with `restic migrate upgrade_repo_v2`",
            Self::Missing(_) | Self::Damaged(_) | Self::Lost(_) => {
                "run `godwit backup verify` and make a new backup, which stores the affected data again; then delete the \
                 backups that remain damaged"
            }
            Self::Locked(_) => {
                "wait until it has finished; the lock of a dead process expires after 30 minutes"
            }
            Self::LockLost => {
                "check the clocks of the nodes and the connection to the target, then try again"
            }
            Self::Io { source, .. } => match source.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    "free up space on the target, for example with `godwit backup delete` and `godwit backup prune`; a prune itself needs a few KiB"
                }
                _ => "check that the target is mounted and writable on every node",
            },
            Self::S3 {
                status: Some(401), ..
            } => {
                "check the credentials; replace those of an existing target with `godwit backup target set-credentials`"
            }
            Self::S3 {
                status: Some(300..408 | 409..429),
                ..
            } => {
                "check the bucket, the region, the credentials and their permissions, and this node's clock"
            }
            Self::S3 { .. } => {
                "check the endpoint, that the server is up, and that it has free space"
            }
            Self::Disk(_) => "check the pool and its free space",
        }
    }

    /// Whether the target only allows reading, or has no space left for even a lock.
    pub(crate) fn is_unwritable(&self) -> bool {
        use io::ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        match self {
            Self::Io { source, .. } => {
                matches!(
                    source.kind(),
                    PermissionDenied | ReadOnlyFilesystem | StorageFull | QuotaExceeded
                )
            }
            Self::S3 { status, .. } => matches!(status, Some(403 | 405 | 507)),
            _ => false,
        }
    }

    /// Whether the target has responded, and the data is not what it should be.
    pub(crate) const fn is_damage(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Damaged(_))
    }
}
