//! Reads a log from its first commit on when the store is opened.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use godwit_proto::raft::{LogFiles, LogId, Marks};
use godwit_proto::record::Record;

use super::{Opened, Place, Places, State, damaged, failed};
use crate::store::StoreError;
use crate::store::disk::index_after;
use crate::store::entry::decode_entry;
use crate::store::error::record_error;
use crate::store::files::{Files, LogFile};
use crate::store::frame::{self, Frame};
use crate::store::window::Window;

/// The result of the commits read so far.
pub(super) struct Replay<'a> {
    files: &'a dyn Files,
    seed: u32,
    known: &'a LogFiles,
    /// The index after the last purged entry.
    after_purged: u64,
    state: State,
    window: Window,
    committed: Option<LogId>,
}

impl<'a> Replay<'a> {
    pub(super) fn new(
        files: &'a dyn Files,
        seed: u32,
        known: &'a LogFiles,
        purged: Option<LogId>,
        window: Window,
    ) -> Self {
        Self {
            files,
            seed,
            known,
            after_purged: index_after(purged),
            state: State {
                open: VecDeque::new(),
                at: 0,
                commit: known.begin.saturating_sub(1),
                written: known.written,
                places: Places::default(),
            },
            window,
            committed: None,
        }
    }

    /// Reads all files. Returns the log's state, its end in memory, and the last entry known to be
    /// committed.
    pub(super) fn run(mut self) -> Result<(State, Window, Option<LogId>), StoreError> {
        let LogFiles { first, last, .. } = *self.known;
        for number in first..=last {
            self.read(number)?;
        }
        if self.state.commit < self.known.reached {
            return Err(damaged(self.files, last, "commits are missing"));
        }
        let places = &mut self.state.places;
        if !places.places.is_empty() && places.start > self.after_purged {
            let problem = "the entries after the purged ones are missing";
            return Err(damaged(self.files, first, problem));
        }
        places.purge(self.after_purged);
        if let Some(purged) = self.after_purged.checked_sub(1) {
            self.window.purge(purged);
        }
        Ok((self.state, self.window, self.committed))
    }

    fn read(&mut self, number: u64) -> Result<(), StoreError> {
        let damaged = |problem: &str| damaged(self.files, number, problem);
        let file = self
            .files
            .open(number)
            .map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => damaged("the file is missing"),
                _ => failed(self.files, number)(error),
            })?;
        let length = file.bytes().map_err(failed(self.files, number))?;
        let is_last = number == self.known.last;
        if is_last && length != self.known.bytes {
            return Err(damaged("the file size has changed since it was created"));
        }
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
        file.read(0, &mut bytes)
            .map_err(failed(self.files, number))?;
        self.state.open.push_back(Opened {
            number,
            file: Arc::clone(&file),
            bytes: length,
            begin: self.state.commit + 1,
        });
        let (mut end, mut last) = (0, 0..0);
        while let Some(frame) = Frame::read(self.seed, self.state.commit + 1, &bytes[end..]) {
            if frame.head.written > self.known.written {
                return Err(damaged("it is newer than the database"));
            }
            self.take(number, end as u64, &frame)?;
            last = end..end + frame.bytes();
            end = last.end;
        }
        let rest = &bytes[end..];
        if frame::used(rest) > 0
            && (!is_last || Frame::is_followed(self.seed, self.state.commit + 1, rest))
        {
            return Err(damaged("it contains a corrupt commit"));
        }
        if is_last {
            let mended = mend(&*file, end, rest, last.start, &bytes[last]);
            mended.map_err(failed(self.files, number))?;
        }
        self.state.at = end as u64;
        Ok(())
    }

    fn take(&mut self, file: u64, at: u64, frame: &Frame<'_>) -> Result<(), StoreError> {
        let places = &mut self.state.places;
        match frame.head.from > places.end() {
            // There is a gap. The missing entries were purged, or a later commit drops them; `run`
            // checks that at the end.
            true => self.window.purge(u64::MAX),
            false => self.window.truncate(frame.head.from),
        }
        places.cut(frame.head.from);
        let mut records = frame.records();
        let marks = records.next().map_or(&[][..], |(_, record)| record);
        let marks = Marks::decode(marks).map_err(record_error("marks"))?;
        self.committed = marks.committed.or(self.committed);
        for (offset, record) in records {
            let entry = decode_entry(places.end(), record)?;
            places.places.push_back(Place {
                file,
                offset: at + offset as u64,
                length: u32::try_from(record.len()).unwrap_or(u32::MAX),
            });
            self.window.push(entry);
            self.window.trim(u64::MAX);
        }
        self.state.commit = frame.head.commit;
        Ok(())
    }
}

/// Cleans up the end of the last file. Erases what a crash left of an incomplete commit after
/// `end`. Writes the last complete commit again: the process that wrote it may have died before it
/// was durable, and from now on the store relies on it.
fn mend(file: &dyn LogFile, end: usize, rest: &[u8], start: usize, last: &[u8]) -> io::Result<()> {
    file.write(end as u64, &vec![0; frame::used(rest)])?;
    file.write(start as u64, last)?;
    file.sync()
}
