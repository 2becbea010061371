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
    /// One file cannot be read, although the target responds.
    #[error(transparent)]
    Unreadable(Box<Self>),
    /// The snapshot file of a new backup was lost, or cannot be checked.
    #[error("the new backup cannot be read back from the target")]
    NotReadBack(#[source] Box<Self>),
    /// The snapshot file of a new backup has no copy.
    #[error("the new backup is stored, but not in the catalog, so its loss could go unnoticed")]
    NotCataloged(#[source] Box<Self>),
    /// The password opens no key file, and one may be lost.
    #[error(
        "a key file of the repository at {0} is missing or damaged, and the password opens no other"
    )]
    KeyLost(String),
    /// Files that a repair can rebuild are lost.
    #[error("the repository has missing or damaged files: {}", summarize(.0))]
    NeedsRepair(Vec<String>),
    /// The target does not allow what a prune does.
    #[error("the target does not allow deleting files")]
    CannotDelete(#[source] Box<Self>),
    /// Data that backups need cannot be read.
    #[error("data is missing or damaged in these backups: {}", summarize(.0))]
    Lost(Vec<String>),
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

/// Lists the first few of `names`.
#[must_use]
pub fn summarize(names: &[String]) -> String {
    match names.split_at_checked(10) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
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
            Self::Incomplete(_) => {
                "use the password of that repository, or choose an empty location"
            }
            Self::WrongPassword(_) => "use the password that the repository was created with",
            Self::Version(_) => "upgrade it with `restic migrate upgrade_repo_v2`",
            Self::Missing(_) | Self::Damaged(_) | Self::Unreadable(_) | Self::Lost(_) => {
                "check that the target's files are all there and readable, and run `godwit backup repair`"
            }
            Self::NotReadBack(_) => {
                "check that the target is available and that no other program changes its files, then repeat the backup"
            }
            Self::NotCataloged(_) => {
                "check that the target has free space and that its `catalog` folder is writable, then repeat the backup"
            }
            Self::KeyLost(_) => {
                "copy the key file from a copy of the repository, or run `godwit backup repair --password-file FILE` in a cluster that has this target"
            }
            Self::NeedsRepair(files) if files.iter().any(|file| file.starts_with("keys/")) => {
                "run `godwit backup repair --password-file FILE`; until then, do not delete the target: the cluster may have the only key"
            }
            Self::NeedsRepair(files) if files.iter().any(|file| file.starts_with("snapshots/")) => {
                "run `godwit backup repair`, unless the repository is still being copied; after `restic forget`, run `restic prune` instead"
            }
            Self::NeedsRepair(_) => "run `godwit backup repair`, which rebuilds what it can",
            Self::CannotDelete(_) => {
                "allow deletions; or remove --keep from the target's schedules, and run `restic forget --prune` with other credentials"
            }
            Self::Locked(_) => {
                "wait until it has finished; the lock of a dead process expires after 30 minutes, and `godwit backup repair` removes one from the future"
            }
            Self::LockLost => {
                "check the clocks of the nodes and the connection to the target, then try again"
            }
            Self::Io { source, .. } => match source.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    "free up space on the target, for example with `godwit backup delete` and `godwit backup prune`; a prune itself needs a few KiB and an undamaged repository, so otherwise enlarge the target or move other files off it"
                }
                _ => "check that the target is mounted and writable on every node",
            },
            Self::S3 {
                status: Some(401), ..
            } => {
                "check the credentials; replace those of an existing target with `godwit backup target set-credentials`"
            }
            Self::S3 {
                status: Some(300..=407 | 409..=428),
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
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        let is_rejected = match self {
            Self::Io { source, .. } => {
                matches!(source.kind(), PermissionDenied | ReadOnlyFilesystem)
            }
            Self::S3 { status, .. } => matches!(status, Some(403 | 405)),
            _ => false,
        };
        is_rejected || self.is_full()
    }

    pub(crate) fn is_full(&self) -> bool {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        match self {
            Self::Io { source, .. } => matches!(source.kind(), StorageFull | QuotaExceeded),
            Self::S3 { status, .. } => *status == Some(507),
            _ => false,
        }
    }

    /// Whether a file may be intact, and only lacks a permission.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self, Self::Unreadable(cause) if cause.is_unwritable())
    }

    /// Whether the target has responded, and the data is not what it should be.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Missing(_) | Self::Damaged(_) | Self::Unreadable(_) | Self::Lost(_)
        )
    }
}

/// Separates damage, as `None`, from a failure of the target.
pub(crate) fn if_intact<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}
