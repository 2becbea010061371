//! The files of a repository, in a directory or an S3 bucket. Only `config` is not named after its content.

mod directory;
mod s3;

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use self::s3::Retries;
use crate::{Error, Id};

/// The largest file that is read whole. restic's packs have at most 128 MiB and one blob.
const MAX_FILE_BYTES: u64 = 512 << 20;

/// Where a repository is.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Location {
    /// An absolute path, or `s3://BUCKET/PATH`.
    pub url: String,
    /// The URL of an S3 server other than AWS.
    pub endpoint: Option<String>,
    /// The S3 region.
    pub region: Option<String>,
    /// The credentials for S3.
    pub credentials: Option<S3Credentials>,
    /// How failed S3 requests are repeated.
    #[serde(skip)]
    pub retries: Retries,
}

/// The credentials for an S3 server.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct S3Credentials {
    /// The ID of the access key.
    pub access_key: String,
    /// Its secret.
    pub secret_key: String,
    /// The session token of temporary credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<String>,
}

impl fmt::Debug for S3Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Credentials").finish_non_exhaustive()
    }
}

impl Location {
    /// A repository in a directory.
    #[must_use]
    pub fn directory(path: impl Into<String>) -> Self {
        Self {
            url: path.into(),
            endpoint: None,
            region: None,
            credentials: None,
            retries: Retries::default(),
        }
    }

    pub(crate) fn open(&self) -> Result<Box<dyn Store>, Error> {
        match self.url.strip_prefix("s3://") {
            Some(rest) => Ok(Box::new(s3::S3::new(rest, self)?)),
            None if self.url.starts_with('/') => {
                Ok(Box::new(directory::Directory(self.url.clone().into())))
            }
            None => Err(Error::Location(format!(
                "{:?} is neither an absolute path nor an S3 URL",
                self.url
            ))),
        }
    }
}

/// A directory of a repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Folder {
    Keys,
    Locks,
    Index,
    Snapshots,
    Data,
    /// Not part of restic's format, and created on first use.
    Catalog,
}

impl Folder {
    pub(crate) const ALL: [Self; 5] = [
        Self::Keys,
        Self::Locks,
        Self::Index,
        Self::Snapshots,
        Self::Data,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Locks => "locks",
            Self::Index => "index",
            Self::Snapshots => "snapshots",
            Self::Data => "data",
            Self::Catalog => "catalog",
        }
    }

    pub(crate) fn path(self, id: Id) -> String {
        match self {
            Self::Data => format!("data/{:02x}/{id}", id.0[0]),
            _ => format!("{}/{id}", self.name()),
        }
    }
}

pub(crate) trait Store: Send + Sync {
    /// Prepares a new repository.
    fn create(&self) -> Result<(), Error>;
    /// Writes a file atomically, and returns when it is durable.
    fn put(&self, path: &str, bytes: &[u8]) -> Result<(), Error>;
    /// Reads a file, or what it has of `range`.
    fn get(&self, path: &str, range: Option<Range<u64>>) -> Result<Vec<u8>, Error>;
    /// The files of a folder and their sizes.
    fn list(&self, folder: Folder) -> Result<Vec<(Id, u64)>, Error>;
    /// Removes a file durably, if it exists.
    fn remove(&self, path: &str) -> Result<(), Error>;
    /// Removes what interrupted writes have left. Nobody else may be writing data.
    fn clean(&self) {}
}
