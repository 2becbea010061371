//! The audit log: each node stores the records of the requests that it has received, and a query asks all nodes.
//!
//! The log is not replicated, so it also records requests while there is no quorum, and denied requests cost no commit.

mod fan_out;
mod segments;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use godwit_proto::api::{AuditOutcome, AuditQuery, AuditRecord};
use godwit_proto::codes::{CodedError, ErrorCode};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

pub(crate) use self::fan_out::read_all;
use self::segments::Segments;
use self::writer::Queue;

/// How long a node may take to answer a query, and how long anything waits for the writer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The size at which a file is complete.
const SEGMENT_BYTES: u64 = 4 << 20;
/// The most queries that read files at once.
const MAX_QUERIES: usize = 2;
/// The longest text in a record. Even if JSON doubles all seven, the line fits [`segments::MAX_LINE_BYTES`].
const MAX_TEXT_BYTES: usize = 256;
const MAX_ROLES_BYTES: usize = 1700;

/// Records that share their files and their part of the queue. Logins and denied and failed requests need no role, so they
/// must not displace changes.
#[derive(Clone, Copy, Debug)]
enum Series {
    Allowed,
    Denied,
    Failed,
    Logins,
}

impl Series {
    const COUNT: usize = 4;

    fn of(record: &AuditRecord) -> Self {
        match record.outcome {
            // A request of several steps can fail after a change.
            _ if record.revision.is_some() => Self::Allowed,
            AuditOutcome::Denied => Self::Denied,
            AuditOutcome::Failed => Self::Failed,
            _ if matches!(record.path.as_str(), "/login" | "/oidc/callback") => Self::Logins,
            _ => Self::Allowed,
        }
    }
}

/// This node's audit log.
pub(crate) struct AuditLog {
    node: String,
    /// By [`Series`].
    files: [Segments; Series::COUNT],
    queue: Queue,
    queries: Arc<Semaphore>,
}

impl AuditLog {
    /// Starts the writer for the node with this name. The first record creates `dir`, so a node starts on a full disk too.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub(crate) fn open(dir: &Path, node: &str) -> Result<Arc<Self>, CodedError> {
        Self::with_segment_size(dir, node, SEGMENT_BYTES)
    }

    fn with_segment_size(dir: &Path, node: &str, size_bytes: u64) -> Result<Arc<Self>, CodedError> {
        let files = [
            Segments::new(dir, "allowed", size_bytes, 16),
            Segments::new(dir, "denied", size_bytes, 2),
            Segments::new(dir, "failed", size_bytes, 4),
            Segments::new(dir, "logins", size_bytes, 2),
        ];
        let queue = Queue::start(files.clone()).map_err(|error| failed("start", &error))?;
        Ok(Arc::new(Self {
            node: node.into(),
            files,
            queue,
            queries: Arc::new(Semaphore::new(MAX_QUERIES)),
        }))
    }

    /// Appends a record with this node's name. Does not wait.
    pub(crate) fn append(&self, mut record: AuditRecord) {
        record.node.clone_from(&self.node);
        let texts = [
            &mut record.node,
            &mut record.actor,
            &mut record.source,
            &mut record.method,
            &mut record.path,
        ];
        let optional = record
            .project
            .iter_mut()
            .chain(&mut record.object)
            .chain(&mut record.destination);
        let texts = texts
            .into_iter()
            .chain(optional)
            .map(|text| (text, MAX_TEXT_BYTES));
        for (text, max) in texts.chain(record.roles.as_mut().map(|text| (text, MAX_ROLES_BYTES))) {
            if text.contains(char::is_control) {
                *text = text.replace(char::is_control, "\u{fffd}");
            }
            if text.len() > max {
                text.truncate(text.floor_char_boundary(max));
                text.push('…');
            }
        }
        self.queue.push(record);
    }

    /// The number of records that could not be written since the daemon started.
    pub(crate) fn lost(&self) -> u64 {
        self.queue.lost()
    }

    /// This node's records that `query` selects, including all that were appended before this call.
    ///
    /// # Errors
    /// The disk fails or does not respond.
    pub(crate) async fn read(
        self: &Arc<Self>,
        query: AuditQuery,
    ) -> Result<Vec<AuditRecord>, CodedError> {
        let permit = self.queries.clone().acquire_owned().await;
        let permit = permit.map_err(|error| failed("read", &error))?;
        let log = self.clone();
        let read = spawn_blocking(move || -> io::Result<Vec<AuditRecord>> {
            // The thread continues if the caller gives up, so it holds the permit.
            let _permit = permit;
            log.queue.flush()?;
            let mut records = Vec::new();
            for files in &log.files {
                records.extend(files.read(&query)?);
            }
            query.trim(&mut records);
            Ok(records)
        });
        let read = read.await.unwrap_or_else(|error| Err(error.into()));
        read.map_err(|error| failed("read", &error))
    }

    /// As [`AuditLog::read`], for a query in JSON from another node.
    ///
    /// # Errors
    /// Also if the query is invalid.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        query: &str,
    ) -> Result<Vec<AuditRecord>, CodedError> {
        let query = serde_json::from_str(query)
            .map_err(|error| CodedError::from_error(ErrorCode::PeerProtocol, &error))?;
        self.read(query).await
    }

    /// Waits until the records that were appended before this call are on disk.
    pub(crate) async fn sync(self: Arc<Self>) {
        let synced = spawn_blocking(move || self.queue.sync()).await;
        if let Err(error) = synced.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "the latest records of the audit log may be lost");
        }
    }
}

fn failed(verb: &str, error: &dyn std::error::Error) -> CodedError {
    CodedError::from_error(ErrorCode::Other, error)
        .causing(format!("cannot {verb} the audit log"))
        .with_fix("check the node's resources and the disk of its data directory")
}
