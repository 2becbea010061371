//! A replica's log, vote and snapshot on disk, written by one thread.
//!
//! ```text
//!  append, vote, purge ... ──> queue ──> thread: all that waits, one durable commit ──> answers
//!         |                                                     |
//!         |                              entries ──> log/000... (added to: one write, one sync)
//!         |                              the rest ──> store.redb (redb)
//!         └──> the end of the log, in memory ──> readers
//! ```
//!
//! The layout is specified in `docs/spec/store.md`: records of [`raft`](godwit_proto::raft), each
//! with a version and a checksum. The cluster's state is not stored. It is rebuilt from the
//! snapshot and the log at each start, so applying an entry never waits for a disk.
//!
//! - A write that was acknowledged survives `kill -9` and power loss: a commit is one `fdatasync`.
//! - Writes become durable in the order in which they were requested. A commit is complete or
//!   absent.
//! - After the first write that fails (disk full, disk gone) the store acknowledges nothing more
//!   until it is opened again.
//! - Damage is reported as an error that says what to do; the log never becomes shorter silently.
//!   (One limit: a flipped bit in the very last commit before a crash looks like a commit that the
//!   crash cut off. Both are undone.)
//!
//! The store does not know the meaning of entries or the rules of Raft. It is not pure: it has a
//! thread and a disk.

mod database;
mod disk;
mod entry;
mod error;
mod files;
mod frame;
mod log;
#[cfg(test)]
pub(crate) mod tests;
mod window;
mod writer;

use std::fmt;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use godwit_proto::raft::{LogId, SnapshotHead, StoreIdentity, StoredMembership, Vote};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

pub use database::FILE as DATABASE_FILE;
pub use entry::{Command, Logged, Payload};
pub use error::StoreError;

use disk::{Content, Disk};
use window::Window;
use writer::{Done, Job, MAX_JOBS, Write, Writer};

/// The default for how much of the end of the log is kept in memory, in bytes.
pub const DEFAULT_WINDOW_BYTES: usize = 16 << 20;

/// The location and the owner of a store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The store's directory, used by nothing else. Created if it does not exist.
    pub directory: PathBuf,
    /// The owner. A store that belongs to another owner is not opened.
    pub identity: StoreIdentity,
    /// How much of the end of the log is kept in memory, in bytes.
    pub window_bytes: usize,
}

/// A replica's log, vote and snapshot. Clones refer to the same store.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
    jobs: mpsc::Sender<Job>,
}

struct Inner {
    /// `None` once the store is closed.
    disk: Mutex<Option<Arc<Disk>>>,
    view: Mutex<View>,
}

/// What readers see: the result of all requested writes, durable or not.
#[derive(Debug)]
struct View {
    window: Window,
    /// The last entry, even if it is purged.
    last: Option<LogId>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    vote: Option<Vote>,
    snapshot: Option<SnapshotHead>,
    next_snapshot: u64,
    /// Entries before this index are on disk exactly as they are here.
    synced: u64,
    /// The number of truncations that are not on disk yet. Until they are, the disk may hold other
    /// entries.
    truncations: usize,
    failure: Option<Arc<StoreError>>,
    /// When the commit in progress began.
    writing_since: Option<Instant>,
}

/// The ends of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ends {
    /// The last entry that was dropped because a snapshot covers it.
    pub purged: Option<LogId>,
    /// The last entry, even if it is purged.
    pub last: Option<LogId>,
}

/// A snapshot in the store.
#[derive(Clone, Debug)]
pub struct StoredSnapshot {
    /// The snapshot's last entry, membership and checksums.
    pub head: SnapshotHead,
    /// The encoded state, in chunks.
    pub chunks: Vec<Vec<u8>>,
}

impl Store {
    /// Opens or creates a store. Reads and checks its whole content; blocks.
    ///
    /// # Errors
    /// The store cannot be read, is in use, is damaged, or belongs to another owner.
    pub fn open(config: &StoreConfig) -> Result<Self, StoreError> {
        let opened = Disk::open(&config.directory, &config.identity, config.window_bytes)?;
        Self::begin(opened)
    }

    fn begin(opened: (Disk, Content)) -> Result<Self, StoreError> {
        let (store, writer, jobs) = Self::load(opened)?;
        writer::spawn(writer, jobs).map_err(|source| StoreError::Io {
            path: PathBuf::from("writer thread"),
            source,
        })?;
        Ok(store)
    }

    /// Creates a store over a disk's content, and the writer for that disk.
    fn load(
        (disk, content): (Disk, Content),
    ) -> Result<(Self, Writer, mpsc::Receiver<Job>), StoreError> {
        let kept = content.snapshot.as_ref().map(|head| head.number);
        disk.commit(|changes| changes.drop_other_chunks(kept))?;
        let (marks, last) = (content.marks, content.last);
        let inner = Arc::new(Inner {
            disk: Mutex::new(Some(Arc::new(disk))),
            view: Mutex::new(View::new(content)),
        });
        let (jobs, receiver) = mpsc::channel(MAX_JOBS);
        let writer = Writer::new(Arc::clone(&inner), last, marks);
        Ok((Self { inner, jobs }, writer, receiver))
    }

    /// The first and last positions of the log.
    #[must_use]
    pub fn ends(&self) -> Ends {
        let view = self.inner.view();
        Ends {
            purged: view.purged,
            last: view.last,
        }
    }

    /// The vote that is on disk.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.inner.view().vote
    }

    /// Whether this vote is on disk, and this entry, if one is given.
    #[must_use]
    pub fn is_on_disk(&self, vote: Vote, entry: Option<LogId>) -> bool {
        let view = self.inner.view();
        view.failure.is_none()
            && view.vote == Some(vote)
            && entry.is_none_or(|entry| view.is_synced(entry))
    }

    /// The last entry that is known to be committed.
    #[must_use]
    pub fn committed(&self) -> Option<LogId> {
        self.inner.committed()
    }

    /// The description of the newest snapshot.
    #[must_use]
    pub fn snapshot_head(&self) -> Option<SnapshotHead> {
        self.inner.snapshot()
    }

    /// The entries of `range` that are in the log, as many as fit into `budget_bytes`, but at least
    /// one.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn entries(
        &self,
        range: Range<u64>,
        budget_bytes: usize,
    ) -> Result<Vec<Logged>, Arc<StoreError>> {
        let (range, recent) = self.inner.view().plan(range, budget_bytes);
        if range.is_empty() {
            return Ok(recent);
        }
        let disk = self.inner.disk()?;
        let older = tokio::task::spawn_blocking(move || disk.entries(range, budget_bytes)).await;
        let mut entries = older.map_err(|_| StoreError::Closed)??;
        let used: usize = entries.iter().map(Logged::weight).sum();
        // The log may have changed in between: take entries from memory only as long as they follow
        // without a gap.
        let mut next = entries.last().map(|entry| entry.id.index + 1);
        let recent = recent.into_iter().take_while(|entry| {
            let follows = next.is_none_or(|next| next == entry.id.index);
            next = Some(entry.id.index + 1);
            follows
        });
        if used < budget_bytes || entries.is_empty() {
            entries.extend(window::within(recent, budget_bytes.saturating_sub(used)));
        }
        Ok(entries)
    }

    /// Appends entries to the log. Readers see them when this returns; `done` is called when they
    /// are on disk.
    ///
    /// # Errors
    /// The entries do not follow the last one, or the store has failed. `done` is not called then.
    pub async fn append(
        &self,
        entries: Vec<Logged>,
        done: impl FnOnce(Result<(), Arc<StoreError>>) + Send + 'static,
    ) -> Result<(), Arc<StoreError>> {
        let slot = self.slot().await?;
        self.inner.view().append(&entries)?;
        slot.send(Job {
            write: Write::Append(entries),
            done: Box::new(done),
        });
        Ok(())
    }

    /// Drops every entry after `last`, or all entries if it is `None`.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn truncate_after(&self, last: Option<LogId>) -> Result<(), Arc<StoreError>> {
        let index = last.map_or(0, |last| last.index.saturating_add(1));
        let slot = self.slot().await?;
        self.inner.view().truncate(index, last);
        self.finish(slot, Write::TruncateFrom(index)).await
    }

    /// Drops every entry up to and including `upto`. Readers no longer see them when this returns;
    /// `done` is called when they are gone from the disk.
    ///
    /// # Errors
    /// The store has failed. `done` is not called then.
    pub async fn purge(
        &self,
        upto: LogId,
        done: impl FnOnce(Result<(), Arc<StoreError>>) + Send + 'static,
    ) -> Result<(), Arc<StoreError>> {
        let slot = self.slot().await?;
        self.inner.view().purge(upto);
        slot.send(Job {
            write: Write::Purge(upto),
            done: Box::new(done),
        });
        Ok(())
    }

    /// Writes the vote. It is durable when this returns.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn save_vote(&self, vote: Vote) -> Result<(), Arc<StoreError>> {
        let slot = self.slot().await?;
        self.finish(slot, Write::Vote(vote)).await
    }

    /// Records the last committed entry. The value is written together with the next write, so it
    /// may be outdated after a crash.
    pub fn save_committed(&self, committed: Option<LogId>) {
        self.inner.view().committed = committed;
    }

    /// Writes a snapshot and makes it the store's, unless the store has one of a later entry. The
    /// chunks are written one by one, so that log entries need not wait for all of them.
    ///
    /// # Errors
    /// The store has failed.
    pub async fn save_snapshot(
        &self,
        last: Option<LogId>,
        membership: StoredMembership,
        chunks: &[Vec<u8>],
    ) -> Result<(), Arc<StoreError>> {
        let number = self.inner.view().number_snapshot();
        let head = SnapshotHead {
            number,
            last,
            membership,
            chunks: u32::try_from(chunks.len()).unwrap_or(u32::MAX),
            checksums: chunks.iter().map(|chunk| crc32c::crc32c(chunk)).collect(),
        };
        for (chunk, bytes) in (0..head.chunks).zip(chunks) {
            let bytes = bytes.clone();
            let slot = self.slot().await?;
            self.finish(
                slot,
                Write::Chunk {
                    number,
                    chunk,
                    bytes,
                },
            )
            .await?;
        }
        let slot = self.slot().await?;
        self.finish(slot, Write::Snapshot(head)).await
    }

    /// The snapshot, if there is one.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn snapshot(&self) -> Result<Option<StoredSnapshot>, Arc<StoreError>> {
        // If the snapshot is replaced during the read, read the new one. Two replacements in a row
        // are very unlikely.
        for is_last in [false, false, true] {
            let Some(head) = self.inner.snapshot() else {
                return Ok(None);
            };
            let disk = self.inner.disk()?;
            let wanted = head.clone();
            let read = tokio::task::spawn_blocking(move || disk.chunks(&wanted)).await;
            match read.map_err(|_| StoreError::Closed)? {
                Ok(chunks) => return Ok(Some(StoredSnapshot { head, chunks })),
                Err(error) if is_last || self.inner.snapshot() == Some(head) => {
                    return Err(error.into());
                }
                Err(_) => {}
            }
        }
        Ok(None)
    }

    /// The error that made the store stop writing, if any.
    #[must_use]
    pub fn failure(&self) -> Option<Arc<StoreError>> {
        self.inner.view().failure.clone()
    }

    /// How long the commit in progress has taken.
    #[must_use]
    pub fn write_time(&self) -> Duration {
        let since = self.inner.view().writing_since;
        since.map_or(Duration::ZERO, |at| at.elapsed())
    }

    /// Completes pending writes, ends the writer thread and closes the files. No clone can read or
    /// write afterwards.
    pub async fn close(&self) {
        if let Ok(slot) = self.slot().await {
            // A store that failed before has nothing more to write.
            let _ = self.finish(slot, Write::Close).await;
        }
    }

    /// Reserves a place in the queue. Nothing awaits between here and [`Slot::send`], so the view
    /// and the queue have the same order.
    async fn slot(&self) -> Result<Slot<'_>, Arc<StoreError>> {
        let permit = self.jobs.reserve().await;
        match self.failure() {
            Some(error) => Err(error),
            None => Ok(Slot(permit.map_err(|_| StoreError::Closed)?)),
        }
    }

    async fn finish(&self, slot: Slot<'_>, write: Write) -> Result<(), Arc<StoreError>> {
        let (done, outcome) = oneshot::channel();
        let done: Done = Box::new(move |result| {
            // The caller may have stopped waiting.
            let _ = done.send(result);
        });
        slot.send(Job { write, done });
        outcome.await.map_err(|_| StoreError::Closed)?
    }
}

struct Slot<'a>(mpsc::Permit<'a, Job>);

impl Slot<'_> {
    fn send(self, job: Job) {
        self.0.send(job);
    }
}

impl Inner {
    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn disk(&self) -> Result<Arc<Disk>, StoreError> {
        let disk = self.disk.lock().unwrap_or_else(PoisonError::into_inner);
        disk.clone().ok_or(StoreError::Closed)
    }

    fn committed(&self) -> Option<LogId> {
        self.view().committed
    }

    fn snapshot(&self) -> Option<SnapshotHead> {
        self.view().snapshot.clone()
    }

    /// Records what is on disk: a log that ends before `end`, `truncations` more truncations, the
    /// vote and the snapshot.
    fn durable(
        &self,
        end: u64,
        truncations: usize,
        vote: Option<Vote>,
        snapshot: Option<SnapshotHead>,
    ) {
        let mut view = self.view();
        view.vote = vote.or(view.vote);
        view.snapshot = snapshot;
        view.truncations -= truncations;
        if view.truncations == 0 {
            view.synced = end;
            view.window.trim(end);
        }
    }

    fn fail(&self, error: Arc<StoreError>) {
        self.view().failure = Some(error);
    }

    fn close(&self) {
        self.view()
            .failure
            .get_or_insert(Arc::new(StoreError::Closed));
        let disk = self
            .disk
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        drop(disk);
    }
}

impl View {
    fn new(content: Content) -> Self {
        let kept = content.snapshot.as_ref().map_or(0, |head| head.number);
        Self {
            window: content.window,
            last: content.last,
            purged: content.marks.purged,
            committed: content.marks.committed,
            vote: content.vote,
            snapshot: content.snapshot,
            next_snapshot: kept.saturating_add(1),
            synced: disk::index_after(content.last),
            truncations: 0,
            failure: None,
            writing_since: None,
        }
    }

    /// Splits `range` into the part to read from disk and the entries that are in memory.
    fn plan(&self, range: Range<u64>, budget_bytes: usize) -> (Range<u64>, Vec<Logged>) {
        let after = |id: Option<LogId>| id.map_or(0, |id| id.index.saturating_add(1));
        let start = range.start.max(after(self.purged));
        let end = range.end.min(after(self.last));
        let recent = self.window.read(start..end, budget_bytes);
        let until = self.window.first().unwrap_or(end).min(end);
        (start..until, recent)
    }

    fn append(&mut self, entries: &[Logged]) -> Result<(), StoreError> {
        let mut last = self.last;
        for entry in entries {
            if let Some(last) = last
                && entry.id.index != last.index.saturating_add(1)
            {
                return Err(StoreError::Gap {
                    last: last.index,
                    found: entry.id.index,
                });
            }
            last = Some(entry.id);
        }
        entries.iter().for_each(|e| self.window.push(e.clone()));
        self.last = last;
        Ok(())
    }

    fn is_synced(&self, entry: LogId) -> bool {
        let ends = [self.last, self.purged];
        let found = self.window.id(entry.index);
        entry.index < self.synced && (found == Some(entry) || ends.contains(&Some(entry)))
    }

    fn truncate(&mut self, index: u64, last: Option<LogId>) {
        self.synced = self.synced.min(index);
        self.truncations += 1;
        self.window.truncate(index);
        if self.last.is_some_and(|found| found.index >= index) {
            self.last = last;
        }
    }

    fn purge(&mut self, upto: LogId) {
        self.window.purge(upto.index);
        self.purged = Some(upto);
        if self.last.is_none_or(|last| last.index <= upto.index) {
            self.last = Some(upto);
        }
    }

    fn number_snapshot(&mut self) -> u64 {
        let number = self.next_snapshot;
        self.next_snapshot = number.saturating_add(1);
        number
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}
