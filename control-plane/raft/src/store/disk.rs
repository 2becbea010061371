//! The store on disk: the log entries in append-only files, and everything else, which changes
//! rarely, in a database.

use std::ops::Range;
use std::path::Path;

use godwit_proto::raft::{LogId, Marks, SnapshotHead, StoreIdentity, Vote};

use super::database::{Changes, Database, Records};
use super::files::{Directory, Files};
use super::log::{Found, Log, Tail};
use super::window::Window;
use super::{Logged, StoreError};

/// The directory of the log's files, inside the store's directory.
const LOG: &str = "log";

/// All files of a store.
#[derive(Debug)]
pub(super) struct Disk {
    database: Database,
    log: Log,
}

/// The part of the store's content that is kept in memory.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) vote: Option<Vote>,
    pub(super) marks: Marks,
    pub(super) snapshot: Option<SnapshotHead>,
    /// The end of the log.
    pub(super) window: Window,
    /// The last entry, even if it is purged.
    pub(super) last: Option<LogId>,
}

impl Disk {
    /// Opens or creates the store in `directory`. Reads and checks every record.
    pub(super) fn open(
        directory: &Path,
        identity: &StoreIdentity,
        window_bytes: usize,
    ) -> Result<(Self, Content), StoreError> {
        let database = Database::open(directory, identity)?;
        let path = directory.join(LOG);
        let files = Directory::open(path.clone());
        let files = files.map_err(|source| StoreError::Io { path, source })?;
        Self::load(database, Box::new(files), identity, window_bytes)
    }

    /// Like [`Disk::open`], with an open database and the given log files.
    pub(super) fn load(
        database: Database,
        files: Box<dyn Files>,
        identity: &StoreIdentity,
        window_bytes: usize,
    ) -> Result<(Self, Content), StoreError> {
        let Records {
            vote,
            mut marks,
            log_files,
            snapshot,
        } = database.load()?;
        let window = Window::new(window_bytes);
        let (log, found) = match log_files {
            Some(known) => Log::open(files, identity, &known, marks.purged, window)?,
            None if vote.is_some() || snapshot.is_some() || marks != Marks::default() => {
                return Err(database.damaged("it has no record of its log files"));
            }
            None => {
                let log = Log::create(files, identity)?;
                database.commit(|changes| changes.put_log_files(&log.note()))?;
                (log, Found::nothing(window))
            }
        };
        marks.committed = later(marks.committed, found.committed);
        let content = Content {
            vote,
            marks,
            snapshot,
            window: found.window,
            last: found.last.or(marks.purged),
        };
        check(&content).map_err(|problem| database.damaged(problem))?;
        Ok((Self { database, log }, content))
    }

    /// The entries of `range` that exist, as many as fit into `budget_bytes`, but at least one.
    pub(super) fn entries(
        &self,
        range: Range<u64>,
        budget_bytes: usize,
    ) -> Result<Vec<Logged>, StoreError> {
        self.log.entries(range, budget_bytes)
    }

    /// The chunks of a snapshot.
    pub(super) fn chunks(&self, head: &SnapshotHead) -> Result<Vec<Vec<u8>>, StoreError> {
        self.database.chunks(head)
    }

    /// Changes the end of the log. The change is durable when this returns.
    pub(super) fn commit_log(&self, tail: &Tail, marks: &Marks) -> Result<(), StoreError> {
        let commit = self.log.prepare(tail, marks)?;
        if commit.is_first_of_file {
            // The database must know the file first: the loss of an unknown file would go
            // unnoticed.
            self.note()?;
        }
        self.log.commit(commit)
    }

    /// Makes all changes of `write` durable, or none.
    pub(super) fn commit(
        &self,
        write: impl FnOnce(&Changes<'_>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.database.commit(|changes| {
            write(changes)?;
            changes.put_log_files(&self.log.note())
        })
    }

    /// Removes the files whose entries are all purged.
    pub(super) fn purge(&self, upto: LogId) -> Result<(), StoreError> {
        let unused = self.log.purge(index_after(Some(upto)));
        if !unused.is_empty() {
            self.note()?;
            self.log.remove(&unused);
        }
        Ok(())
    }

    /// Records the log's files in the database.
    fn note(&self) -> Result<(), StoreError> {
        let files = self.log.note();
        self.database
            .commit(|changes| changes.put_log_files(&files))
    }

    #[cfg(test)]
    pub(super) fn count_chunks(&self) -> u64 {
        self.database.count_chunks()
    }
}

/// Checks the relations between a store's records that hold even after a crash.
fn check(content: &Content) -> Result<(), &'static str> {
    let in_snapshot = index_after(content.snapshot.as_ref().and_then(|head| head.last));
    if index_after(content.marks.purged) > in_snapshot {
        return Err("purged entries are not covered by any snapshot");
    }
    if index_after(content.marks.committed) > index_after(content.last).max(in_snapshot) {
        return Err("committed entries are missing");
    }
    Ok(())
}

/// The index after this entry, or 0 if there is none.
pub(super) fn index_after(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index.saturating_add(1))
}

/// The later of two entries.
pub(super) fn later(one: Option<LogId>, other: Option<LogId>) -> Option<LogId> {
    match index_after(one) >= index_after(other) {
        true => one,
        false => other,
    }
}
