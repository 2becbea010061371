//! The errors of a store.

use std::io;
use std::path::PathBuf;

use godwit_proto::cluster::EntryError;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::raft::StoreIdentity;
use godwit_proto::record::RecordError;

/// Why a store cannot be opened, read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The store's directory or a file in it cannot be used.
    #[error("cannot access the store at {path}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Another process has the store open.
    #[error("the store {path} is in use")]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The database refused an operation: the disk is full or faulty.
    #[error("cannot {operation} the store")]
    Database {
        /// The operation that failed.
        operation: &'static str,
        /// The cause.
        #[source]
        source: Box<redb::Error>,
    },
    /// The content differs from what was written.
    #[error("the store {path} is damaged: {problem}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The damage.
        problem: String,
    },
    /// A record in the store cannot be read.
    #[error("cannot read the store's {what}")]
    Record {
        /// The kind of record.
        what: String,
        /// The cause.
        #[source]
        source: RecordError,
    },
    /// A command in the log cannot be read.
    #[error("cannot read log entry {index} from the store")]
    Command {
        /// The index of the entry.
        index: u64,
        /// The cause.
        #[source]
        source: EntryError,
    },
    /// The store belongs to another node or cluster.
    #[error(
        "the store belongs to node {} of cluster {}, not to node {} of cluster {}",
        found.node, found.cluster, wanted.node, wanted.cluster
    )]
    OtherOwner {
        /// The owner that the store names.
        found: StoreIdentity,
        /// The node that tried to open it.
        wanted: StoreIdentity,
    },
    /// Appending these entries would leave a gap in the log.
    #[error("log entry {found} does not follow {last}")]
    Gap {
        /// The index of the last entry.
        last: u64,
        /// The index of the entry to append.
        found: u64,
    },
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl StoreError {
    pub(super) fn database(operation: &'static str, source: impl Into<redb::Error>) -> Self {
        Self::Database {
            operation,
            source: Box::new(source.into()),
        }
    }

    /// The error as users see it, with what they can do about it.
    #[must_use]
    pub fn to_coded_error(&self) -> CodedError {
        let error = CodedError::from_error(ErrorCode::Store, self);
        match self.fix() {
            Some(fix) => error.with_fix(fix),
            None => error,
        }
    }

    fn fix(&self) -> Option<&'static str> {
        const REJOIN: &str = "remove this node from the cluster, move the directory aside, and join again under a new \
            ID; the other nodes have all the data";
        match self {
            Self::Io { .. } | Self::Database { .. } => Some(
                "free space on the device, or repair or replace it, then restart the node; no acknowledged data is lost",
            ),
            Self::InUse { .. } => Some("stop the other process that is using this directory"),
            Self::Record { source, .. } if source.is_from_newer_build() => Some(UPGRADE),
            Self::Command {
                source: EntryError::Record(source),
                ..
            } if source.is_from_newer_build() => Some(UPGRADE),
            Self::Damaged { .. } | Self::Record { .. } | Self::Command { .. } => Some(REJOIN),
            Self::OtherOwner { .. } => Some("start the node with its own data directory"),
            Self::Gap { .. } | Self::Closed => None,
        }
    }
}

/// Wraps the error of a record that cannot be read or written. `what` names the record.
pub(super) fn record_error(what: &str) -> impl FnOnce(RecordError) -> StoreError {
    let what = what.to_owned();
    move |source| StoreError::Record { what, source }
}

const UPGRADE: &str = "this store was written by a newer version of Godwit; run that version";
