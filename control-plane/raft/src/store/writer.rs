//! The writer thread, which makes all waiting jobs durable in one commit.

use std::sync::Arc;
use std::thread;

use godwit_proto::raft::{LogId, Marks, SnapshotHead, Vote};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::database::Changes;
use super::disk::{index_after, later};
use super::log::Tail;
use super::{Inner, Logged, StoreError};

/// The length of the job queue. Callers wait when it is full.
pub(super) const MAX_JOBS: usize = 1024;
/// The size at which a commit takes no further jobs, in bytes.
const MAX_COMMIT_BYTES: usize = 8 << 20;

/// Called when a job is durable, or when it never will be.
pub(super) type Done = Box<dyn FnOnce(Result<(), Arc<StoreError>>) + Send>;

/// A write, and the callback for its result.
pub(super) struct Job {
    pub(super) write: Write,
    pub(super) done: Done,
}

/// A change to make durable.
pub(super) enum Write {
    Append(Vec<Logged>),
    /// Drops every entry from this index on.
    TruncateFrom(u64),
    /// Drops every entry up to and including this one.
    Purge(LogId),
    Vote(Vote),
    Chunk {
        number: u64,
        chunk: u32,
        bytes: Vec<u8>,
    },
    /// Makes this the store's snapshot unless the store has a later one. All its chunks must have
    /// been written.
    Snapshot(SnapshotHead),
    /// Closes the store. The last job.
    Close,
}

impl Write {
    /// Whether the write only changes the end of the log.
    const fn is_of_log(&self) -> bool {
        matches!(self, Self::Append(_) | Self::TruncateFrom(_))
    }

    const fn truncates(&self) -> bool {
        matches!(self, Self::TruncateFrom(_))
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Append(entries) => entries.iter().map(Logged::weight).sum(),
            Self::Chunk { bytes, .. } => bytes.len(),
            _ => 64,
        }
    }
}

/// The log's state on disk.
#[derive(Clone, Copy, Debug)]
struct Written {
    /// The index after the last entry.
    end: u64,
    marks: Marks,
}

impl Written {
    /// Advances the commit mark, but only as far as entries are on this disk: a quorum may be ahead
    /// of it.
    fn commit_to(&mut self, known: Option<LogId>) {
        let known = known.filter(|id| id.index < self.end);
        self.marks.committed = later(self.marks.committed, known);
    }
}

/// Starts the writer thread.
pub(super) fn spawn(mut writer: Writer, mut jobs: mpsc::Receiver<Job>) -> std::io::Result<()> {
    let run = move || while writer.write(gather(jobs.blocking_recv(), &mut jobs)) {};
    thread::Builder::new()
        .name("godwit-store".into())
        .spawn(run)
        .map(drop)
}

/// Jobs that are written in one commit, and whether no others will follow.
pub(super) struct Batch {
    jobs: Vec<Job>,
    is_last: bool,
}

/// Makes jobs durable.
pub(super) struct Writer {
    inner: Arc<Inner>,
    written: Written,
    failure: Option<Arc<StoreError>>,
}

impl Writer {
    pub(super) fn new(inner: Arc<Inner>, last: Option<LogId>, marks: Marks) -> Self {
        let end = index_after(last);
        Self {
            inner,
            written: Written { end, marks },
            failure: None,
        }
    }

    /// Writes a batch and calls back with the result. Returns whether there may be more jobs.
    pub(super) fn write(&mut self, batch: Batch) -> bool {
        let Batch { jobs, is_last } = batch;
        let (writes, done): (Vec<_>, Vec<_>) =
            jobs.into_iter().map(|job| (job.write, job.done)).unzip();
        self.inner.view().writing_since = Some(Instant::now());
        if self.failure.is_none()
            && let Err(error) = commit(&self.inner, &writes, &mut self.written)
        {
            tracing::error!(%error, "the store failed; no further writes will be acknowledged");
            let error = Arc::new(error);
            self.inner.fail(Arc::clone(&error));
            self.failure = Some(error);
        }
        self.inner.view().writing_since = None;
        if is_last {
            self.inner.close();
        }
        let outcome = self.failure.as_ref().map_or(Ok(()), |e| Err(Arc::clone(e)));
        done.into_iter().for_each(|done| done(outcome.clone()));
        !is_last
    }
}

/// Collects `first` and all jobs that wait. The batch is the last one if the store was closed or
/// dropped.
pub(super) fn gather(first: Option<Job>, jobs: &mut mpsc::Receiver<Job>) -> Batch {
    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut next = first;
    loop {
        let Some(job) = next else {
            // All clones of the store are gone.
            return Batch {
                jobs: batch,
                is_last: true,
            };
        };
        bytes += job.write.bytes();
        let is_last = matches!(job.write, Write::Close);
        batch.push(job);
        if is_last || bytes >= MAX_COMMIT_BYTES || batch.len() == MAX_JOBS {
            return Batch {
                jobs: batch,
                is_last,
            };
        }
        next = match jobs.try_recv() {
            Ok(job) => Some(job),
            Err(mpsc::error::TryRecvError::Empty) => {
                return Batch {
                    jobs: batch,
                    is_last: false,
                };
            }
            Err(mpsc::error::TryRecvError::Disconnected) => None,
        };
    }
}

/// Writes the jobs in the order in which they were requested. Consecutive changes to the end of the
/// log share a commit, and so do consecutive other changes.
fn commit(inner: &Inner, writes: &[Write], written: &mut Written) -> Result<(), StoreError> {
    let disk = inner.disk()?;
    let known = inner.committed();
    let mut snapshot = inner.snapshot();
    for writes in writes.chunk_by(|one, next| one.is_of_log() == next.is_of_log()) {
        let mut next = *written;
        if writes[0].is_of_log() {
            let tail = tail(writes, written.end);
            next.end = tail.end();
            next.commit_to(known);
            disk.commit_log(&tail, &next.marks)?;
        } else {
            disk.commit(|changes| {
                for write in writes {
                    put(changes, write, &mut next, &mut snapshot)?;
                }
                next.commit_to(known);
                changes.put_marks(&next.marks)
            })?;
            if let Some(purged) = next.marks.purged
                && next.marks.purged != written.marks.purged
            {
                disk.purge(purged)?;
            }
        }
        *written = next;
    }
    let vote = writes.iter().rev().find_map(|write| match write {
        Write::Vote(vote) => Some(*vote),
        _ => None,
    });
    let truncations = writes.iter().filter(|write| write.truncates());
    inner.durable(written.end, truncations.count(), vote, snapshot);
    Ok(())
}

/// Merges appends and truncations into one change of a log that ends before `end`.
fn tail(writes: &[Write], end: u64) -> Tail {
    let mut tail = Tail::at(end);
    for write in writes {
        match write {
            Write::Append(entries) => tail.append(entries),
            Write::TruncateFrom(index) => tail.truncate(*index),
            _ => {}
        }
    }
    tail
}

fn put(
    changes: &Changes<'_>,
    write: &Write,
    next: &mut Written,
    snapshot: &mut Option<SnapshotHead>,
) -> Result<(), StoreError> {
    match write {
        Write::Purge(upto) => {
            next.marks.purged = later(next.marks.purged, Some(*upto));
            next.end = next.end.max(index_after(Some(*upto)));
        }
        Write::Vote(vote) => changes.put_vote(vote)?,
        Write::Chunk {
            number,
            chunk,
            bytes,
        } => changes.put_chunk(*number, *chunk, bytes)?,
        Write::Snapshot(head) => match snapshot.replace(head.clone()) {
            Some(before) if index_after(before.last) >= index_after(head.last) => {
                changes.drop_chunks(head.number)?;
                *snapshot = Some(before);
            }
            before => {
                changes.put_snapshot(head)?;
                if let Some(before) = before {
                    changes.drop_chunks(before.number)?;
                }
            }
        },
        Write::Append(_) | Write::TruncateFrom(_) | Write::Close => {}
    }
    Ok(())
}
