//! The log entries, in append-only files, one commit at a time.
//!
//! A commit is one write and one sync, and the next commit starts after it. A crash can therefore
//! only cut off the very last commit. An incomplete commit that is followed by a later one is
//! damage.

mod replay;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_proto::raft::{LogFiles, LogId, Marks, StoreIdentity};
use godwit_proto::record::Record;

use super::entry::{decode_entry, encode_entry};
use super::error::record_error;
use super::files::{Files, LogFile};
use super::frame::{self, FrameBuilder, Head};
use super::window::Window;
use super::{Logged, StoreError};
use replay::Replay;

/// The log of a store, and where each entry is.
#[derive(Debug)]
pub(super) struct Log {
    files: Box<dyn Files>,
    seed: u32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The files, from the oldest to the one that is written to.
    open: VecDeque<Opened>,
    /// The offset of the next commit in the last file.
    at: u64,
    /// The number of the last commit.
    commit: u64,
    /// How often the database has recorded the files.
    written: u64,
    places: Places,
}

#[derive(Debug)]
struct Opened {
    number: u64,
    file: Arc<dyn LogFile>,
    bytes: u64,
    /// The number of the first commit in the file.
    begin: u64,
}

/// The positions of the entries, by index and without gaps.
#[derive(Debug, Default)]
struct Places {
    start: u64,
    places: VecDeque<Place>,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    file: u64,
    offset: u64,
    length: u32,
}

/// The content of a log that was just opened.
#[derive(Debug)]
pub(super) struct Found {
    /// The end of the log.
    pub(super) window: Window,
    /// The last entry that is not purged.
    pub(super) last: Option<LogId>,
    pub(super) committed: Option<LogId>,
}

impl Found {
    /// The content of a new log.
    pub(super) const fn nothing(window: Window) -> Self {
        Self {
            window,
            last: None,
            committed: None,
        }
    }
}

/// Changes to the end of the log that are committed together.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// Entries from this index on are replaced by `entries`.
    from: u64,
    entries: Vec<Logged>,
}

impl Tail {
    /// An empty change to a log that ends before `end`.
    pub(super) const fn at(end: u64) -> Self {
        Self {
            from: end,
            entries: Vec::new(),
        }
    }

    pub(super) fn append(&mut self, entries: &[Logged]) {
        if let (true, Some(first)) = (self.entries.is_empty(), entries.first()) {
            self.from = first.id.index;
        }
        self.entries.extend_from_slice(entries);
    }

    /// Drops every entry from `index` on.
    pub(super) fn truncate(&mut self, index: u64) {
        let kept = index.saturating_sub(self.from);
        self.entries
            .truncate(usize::try_from(kept).unwrap_or(usize::MAX));
        self.from = self.from.min(index);
    }

    /// The index after the last entry.
    pub(super) fn end(&self) -> u64 {
        self.from + self.entries.len() as u64
    }
}

impl Log {
    /// Creates an empty log with one file.
    pub(super) fn create(files: Box<dyn Files>, owner: &StoreIdentity) -> Result<Self, StoreError> {
        let log = Self {
            files,
            seed: frame::seed(owner),
            state: Mutex::new(State {
                open: VecDeque::new(),
                at: 0,
                commit: 0,
                written: 0,
                places: Places::default(),
            }),
        };
        log.add_file(0)?;
        Ok(log)
    }

    /// Opens the log in the files that `known` names. Reads and checks all of it.
    ///
    /// # Errors
    /// The log cannot be read, or entries are missing.
    pub(super) fn open(
        files: Box<dyn Files>,
        owner: &StoreIdentity,
        known: &LogFiles,
        purged: Option<LogId>,
        window: Window,
    ) -> Result<(Self, Found), StoreError> {
        let seed = frame::seed(owner);
        let replay = Replay::new(&*files, seed, known, purged, window);
        let (state, window, committed) = replay.run()?;
        // Remove files that were dropped, but still existed when the power failed.
        let mut strays = (0..known.first).rev();
        while strays.next().is_some_and(|n| files.remove(n).is_ok()) {}
        let end = state.places.end();
        let log = Self {
            files,
            seed,
            state: Mutex::new(state),
        };
        let last = log.entries(end.saturating_sub(1)..end, 0)?;
        let found = Found {
            window,
            last: last.last().map(|entry| entry.id),
            committed,
        };
        Ok((log, found))
    }

    /// The description of the files that the database must record next.
    pub(super) fn note(&self) -> LogFiles {
        let mut state = self.state();
        state.written += 1;
        let first = state.open.front().expect("a log has a file");
        let last = state.open.back().expect("a log has a file");
        LogFiles {
            first: first.number,
            last: last.number,
            bytes: last.bytes,
            begin: first.begin,
            reached: state.commit,
            written: state.written,
        }
    }

    /// Prepares a commit of `tail` and `marks`. If the commit needs a new file, the database must
    /// record the files before [`Log::commit`].
    pub(super) fn prepare(&self, tail: &Tail, marks: &Marks) -> Result<Prepared, StoreError> {
        let mut frame = FrameBuilder::new();
        frame.push(&marks.encode().map_err(record_error("marks"))?);
        let mut places = Vec::with_capacity(tail.entries.len());
        for entry in &tail.entries {
            let record = encode_entry(entry)?;
            places.push((frame.push(&record), record.len()));
        }
        let bytes = frame.bytes() as u64;
        let has_room = {
            let state = self.state();
            let room = state.open.back().map_or(0, |last| last.bytes);
            state.at + bytes <= room
        };
        if !has_room {
            self.add_file(bytes)?;
        }
        Ok(Prepared {
            frame,
            places,
            from: tail.from,
            is_first_of_file: !has_room,
        })
    }

    /// Writes a commit. It is durable when this returns.
    pub(super) fn commit(&self, prepared: Prepared) -> Result<(), StoreError> {
        let Prepared {
            frame,
            places,
            from,
            ..
        } = prepared;
        let (number, file, at, head) = {
            let state = self.state();
            let last = state.open.back().expect("a log has a file");
            let head = Head {
                commit: state.commit + 1,
                from,
                written: state.written,
            };
            (last.number, Arc::clone(&last.file), state.at, head)
        };
        let frame = frame.finish(self.seed, head);
        let written = file.write(at, &frame).and_then(|()| file.sync());
        written.map_err(failed(&*self.files, number))?;
        let mut state = self.state();
        state.places.cut(from);
        for (offset, length) in places {
            state.places.places.push_back(Place {
                file: number,
                offset: at + offset as u64,
                length: u32::try_from(length).unwrap_or(u32::MAX),
            });
        }
        state.at = at + frame.len() as u64;
        state.commit = head.commit;
        Ok(())
    }

    /// Forgets every entry before `index`. Returns the files that no entry needs any more; they
    /// exist until [`Log::remove`].
    pub(super) fn purge(&self, index: u64) -> Vec<u64> {
        let mut state = self.state();
        state.places.purge(index);
        let needed = state.places.places.front().map(|place| place.file);
        let last = state.open.back().map(|last| last.number);
        let needed = needed.or(last).unwrap_or(0);
        let count = state.open.iter().take_while(|o| o.number < needed).count();
        let dropped = state.open.drain(..count);
        dropped.map(|opened| opened.number).collect()
    }

    /// Removes files that the database does not name any more.
    pub(super) fn remove(&self, files: &[u64]) {
        for number in files {
            if let Err(error) = self.files.remove(*number) {
                let path = self.files.path(*number);
                tracing::warn!(%error, path = %path.display(), "cannot remove a log file");
            }
        }
    }

    /// The entries of `range` that exist, as many as fit into `budget_bytes`, but at least one.
    pub(super) fn entries(
        &self,
        range: Range<u64>,
        budget_bytes: usize,
    ) -> Result<Vec<Logged>, StoreError> {
        // All positions are looked up under one lock, so that entries and their replacements are
        // never mixed.
        let found: Vec<_> = {
            let state = self.state();
            let mut bytes = 0;
            let found = state.places.within(range);
            let found = found.take_while(|(_, place)| {
                let is_first = bytes == 0;
                bytes += place.length as usize;
                is_first || bytes <= budget_bytes
            });
            let file = |number| state.open.iter().find(|opened| opened.number == number);
            let found = found.filter_map(|(index, place)| {
                Some((index, place, Arc::clone(&file(place.file)?.file)))
            });
            found.collect()
        };
        let mut entries = Vec::with_capacity(found.len());
        let mut bytes = 0;
        for (index, place, file) in found {
            let mut record = vec![0; place.length as usize];
            let read = file.read(place.offset, &mut record);
            read.map_err(failed(&*self.files, place.file))?;
            let entry = decode_entry(index, &record)?;
            bytes += entry.weight();
            if bytes > budget_bytes && !entries.is_empty() {
                break;
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Creates the file for the next commits, with room for a commit of `bytes`.
    fn add_file(&self, bytes: u64) -> Result<(), StoreError> {
        let (number, begin) = {
            let state = self.state();
            let last = state.open.back();
            (last.map_or(0, |last| last.number + 1), state.commit + 1)
        };
        let bytes = bytes.max(self.files.file_bytes());
        let file = self.files.create(number, bytes);
        let file = file.map_err(failed(&*self.files, number))?;
        let mut state = self.state();
        state.at = 0;
        state.open.push_back(Opened {
            number,
            file,
            bytes,
            begin,
        });
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A commit that has space reserved in a file.
#[derive(Debug)]
pub(super) struct Prepared {
    frame: FrameBuilder,
    /// The offset and length of each entry in the frame.
    places: Vec<(usize, usize)>,
    from: u64,
    pub(super) is_first_of_file: bool,
}

impl Places {
    fn end(&self) -> u64 {
        self.start + self.places.len() as u64
    }

    /// Drops every entry from `index` on, or all entries if there is a gap before `index`.
    fn cut(&mut self, index: u64) {
        match index.checked_sub(self.start) {
            Some(kept) if index <= self.end() => {
                self.places
                    .truncate(usize::try_from(kept).unwrap_or(usize::MAX));
            }
            _ => {
                self.places.clear();
                self.start = index;
            }
        }
    }

    /// Drops every entry before `index`.
    fn purge(&mut self, index: u64) {
        let count = index
            .saturating_sub(self.start)
            .min(self.places.len() as u64);
        self.places
            .drain(..usize::try_from(count).unwrap_or(usize::MAX));
        self.start = match self.places.is_empty() {
            true => index,
            false => self.start + count,
        };
    }

    fn within(&self, range: Range<u64>) -> impl Iterator<Item = (u64, Place)> {
        let skipped = range.start.saturating_sub(self.start);
        let first = self.start + skipped;
        let places = self.places.iter().copied();
        let places = places.skip(usize::try_from(skipped).unwrap_or(usize::MAX));
        (first..range.end).zip(places)
    }
}

fn failed(files: &dyn Files, number: u64) -> impl FnOnce(io::Error) -> StoreError {
    let path = files.path(number);
    move |source| StoreError::Io { path, source }
}

fn damaged(files: &dyn Files, number: u64, problem: &str) -> StoreError {
    StoreError::Damaged {
        path: files.path(number),
        problem: problem.into(),
    }
}
