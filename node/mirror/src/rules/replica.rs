//! A replica that is open for one writer: the primary, or the far end of a connection.

use std::io;
use std::ops::Range;

use godwit_proto::replica_file::DataGeneration;

use super::digests::Digests;
use super::sparse::SparseChunk;
use super::{Change, FlushRecord, Medium, Metadata, Regions, Request, Response};

/// A sequential writer marks this many more regions at a time, because each new mark costs a sync.
const MARK_AHEAD: u64 = 3;
/// The unit in which marks are written.
const PAGE_BYTES: usize = 4096;

/// An open replica. The caller holds its lock (REP-03) until this is dropped.
#[derive(Debug)]
pub struct Replica<M> {
    medium: M,
    /// Every mark in it is durable.
    metadata: Metadata,
    /// The marks in the file: those above, the staged ones, and what failed attempts have left.
    written_marks: Regions,
    /// The runs of marks that are being synced.
    staged: Vec<Range<u64>>,
    pub(super) digests: Digests<M>,
    /// The seal that was found.
    seal: u64,
    /// The writer's size of the volume. It is below the medium's while the writer has yet to grow.
    size: u64,
    /// The end of the last change.
    position: u64,
    /// Whether this connection has brought the replica up to date.
    is_following: bool,
}

impl<M: Medium> Replica<M> {
    /// Opens a replica for the writer with `term`.
    ///
    /// # Errors
    /// The replica has seen a higher term, or its disk fails.
    pub fn open(medium: M, term: u64) -> io::Result<Self> {
        let mut metadata = medium.load()?;
        if metadata.term > term {
            return Err(io::Error::other(format!(
                "writer {term} was replaced by writer {}",
                metadata.term
            )));
        }
        // What a killed process left in the page cache must not be compared unless it has reached the disk.
        medium.sync()?;
        let seal = std::mem::take(&mut metadata.seal);
        metadata.term = term;
        // After a failed sync, the cached marks may not be those on the disk.
        medium.store_marks(0, &metadata.marks.0)?;
        let digests = Digests::load(medium.clone(), &metadata.marks)?;
        medium.store(&metadata, true)?;
        Ok(Self {
            digests,
            size: medium.size(),
            medium,
            written_marks: metadata.marks.clone(),
            staged: Vec::new(),
            metadata,
            seal,
            position: u64::MAX,
            is_following: false,
        })
    }

    /// The first response of a connection.
    #[must_use]
    pub fn opened(&self) -> Response {
        Response::Opened {
            seal: self.seal,
            size: self.size,
            marks: self.metadata.marks.clone(),
            generation: Some(self.metadata.generation),
            flushes: self.record().clone(),
        }
    }

    /// Handles a request. The caller drops the replica after an error, and after [`Request::Seal`].
    ///
    /// # Errors
    /// The request is out of range, or the disk fails.
    pub fn handle(&mut self, request: &Request) -> io::Result<Option<Response>> {
        match request {
            Request::Change(change) | Request::Repair(change) => {
                self.mark(&change.range())?;
                self.medium.apply(change)?;
            }
            Request::Save(runs) => self.save(runs)?,
            Request::Flush(ticket) => {
                self.medium.write_out_record(true)?;
                self.medium.sync()?;
                return Ok(Some(Response::Flushed(*ticket)));
            }
            Request::Flushes(record) => {
                self.is_following = true;
                self.set_record(record.clone());
            }
            Request::Ping(ticket) => return Ok(Some(Response::Pong(*ticket))),
            Request::Digest { offset, seed } => return self.digests(*offset, *seed).map(Some),
            Request::Read(range) => {
                self.check(range)?;
                let end = range.end.min(range.start + M::CHUNK_BYTES);
                let data = self.medium.read(range.start..end).unwrap_or_default();
                return Ok(Some(Response::Data(data)));
            }
            // A writer that has yet to grow has another last region.
            Request::Record(..) if self.size < self.medium.size() => {}
            // The server keeps that log, because it outlives the connection.
            Request::Undo(_) => return Ok(None),
            Request::Record(first, digests) => self.digests.record(*first, digests)?,
            Request::Recall(region) => {
                return Ok(Some(Response::Recalled(self.digests.of(*region))));
            }
            Request::Generation(generation) if *generation == self.generation() => {}
            Request::Generation(generation) => {
                // Metadata that has gone back in time may be older than the data.
                let own = self.generation();
                if own.lineage != 0 && !own.shares_marks_with(*generation) {
                    self.digests.discard()?;
                }
                self.set_generation(*generation)?;
                self.medium.sync_metadata()?;
                self.digests.confirm();
            }
            Request::Size(size) => {
                if *size > self.medium.size() {
                    if self.medium.length()? < *size {
                        return Err(io::Error::other(format!(
                            "its node has not extended its file to {size} bytes"
                        )));
                    }
                    self.medium.sync()?;
                }
                self.resize(*size)?;
            }
            Request::Mark(runs) => {
                self.check_runs(runs)?;
                self.mark_runs(runs)?;
            }
            Request::Clear(keep) => {
                let mut keep = keep.clone();
                // The writer knows nothing about what is past its size.
                if self.size < self.medium.size() {
                    keep.insert(Self::regions_of(&(self.size..self.medium.size())));
                }
                self.medium.expire();
                self.digests.before_clear(&keep)?;
                let was_full = self.metadata.marks.covers(&(0..self.regions()));
                self.metadata.marks.intersect(&keep);
                self.written_marks.clone_from(&self.metadata.marks);
                self.written_marks.extend(&self.staged);
                self.medium.store_marks(0, &self.written_marks.0)?;
                // A power cut must not bring back the marks of a first copy (REP-30).
                if was_full && self.is_following {
                    self.medium.sync_metadata()?;
                }
            }
            Request::Seal => {
                self.medium.sync()?;
                self.digests.seal()?;
                if self.size == self.medium.size() {
                    self.metadata.seal = self.metadata.term;
                    self.medium.store(&self.metadata, false)?;
                }
            }
        }
        Ok(None)
    }

    /// Ends a connection that has broken without a seal. A server that outlives its writer knows that no further flush has arrived
    /// (REP-19), and which of the marked regions were not written (REP-23).
    ///
    /// # Errors
    /// The disk fails.
    pub fn disconnect(mut self) -> io::Result<()> {
        if !self.is_following {
            return Ok(());
        }
        self.metadata.flushes.end_connection();
        self.medium.store_record(self.record())?;
        self.digests.seal()
    }

    /// Durably marks the regions of `range` (REP-06), and returns them.
    pub(super) fn mark(&mut self, range: &Range<u64>) -> io::Result<Range<u64>> {
        self.check(range)?;
        let regions = Self::regions_of(range);
        if !self.metadata.marks.covers(&regions) {
            self.mark_runs(&[self.regions_to_mark(range)])?;
        }
        self.digests.before_change(regions.clone())?;
        self.position = range.end;
        Ok(regions)
    }

    /// The regions of `range`, and the next ones if it continues the last change.
    pub(super) fn regions_to_mark(&self, range: &Range<u64>) -> Range<u64> {
        let regions = Self::regions_of(range);
        let ahead = MARK_AHEAD * u64::from(range.start == self.position);
        regions.start..(regions.end + ahead).min(self.regions())
    }

    /// Writes ascending runs of marks. The caller syncs the metadata, and then calls [`Self::unstage_marks`].
    pub(super) fn stage_marks(&mut self, runs: Vec<Range<u64>>) -> io::Result<()> {
        self.write_marks(&runs)?;
        self.staged = runs;
        Ok(())
    }

    pub(super) fn staged_marks(&self) -> &[Range<u64>] {
        &self.staged
    }

    /// Returns the staged marks, which count from now on if they are durable.
    pub(super) fn unstage_marks(&mut self, are_durable: bool) -> Vec<Range<u64>> {
        if are_durable {
            self.metadata.marks.extend(&self.staged);
        }
        std::mem::take(&mut self.staged)
    }

    fn mark_runs(&mut self, runs: &[Range<u64>]) -> io::Result<()> {
        if !runs.iter().all(|run| self.metadata.marks.covers(run)) {
            self.write_marks(runs)?;
            self.medium.sync_metadata()?;
            self.metadata.marks.extend(runs);
        }
        Ok(())
    }

    /// Writes only the pages of these ascending runs, so that the cost does not depend on the size of the volume.
    fn write_marks(&mut self, runs: &[Range<u64>]) -> io::Result<()> {
        self.written_marks.extend(runs);
        let (bytes, mut end) = (&self.written_marks.0, 0);
        for run in runs {
            let start = end.max(run.start as usize / 8 / PAGE_BYTES * PAGE_BYTES);
            end = (run.end.div_ceil(8) as usize)
                .next_multiple_of(PAGE_BYTES)
                .min(bytes.len());
            if start < end {
                self.medium.store_marks(start, &bytes[start..end])?;
            }
        }
        Ok(())
    }

    fn check_runs(&self, runs: &[Range<u64>]) -> io::Result<()> {
        let is_inside = |run: &Range<u64>| !run.is_empty() && run.end <= self.regions();
        match runs.iter().all(is_inside) && runs.is_sorted_by(|one, next| one.end <= next.start) {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the regions to mark are out of order, or not in the volume",
            )),
        }
    }

    /// Takes the writer's size. The caller has made the medium durably that long.
    pub(super) fn resize(&mut self, size: u64) -> io::Result<()> {
        let added = self.medium.size()..size;
        if !added.is_empty() {
            // The new part is not zero in a file that was enlarged by hand.
            self.mark_runs(&[Self::regions_of(&added)])?;
            self.digests.before_change(Self::regions_of(&added))?;
            self.medium.grow(size)?;
        }
        self.size = size;
        Ok(())
    }

    pub(super) const fn regions_of(range: &Range<u64>) -> Range<u64> {
        range.start / M::REGION_BYTES..range.end.div_ceil(M::REGION_BYTES)
    }

    pub(super) const fn size(&self) -> u64 {
        self.size
    }

    pub(super) const fn medium(&self) -> &M {
        &self.medium
    }

    pub(super) const fn marks(&self) -> &Regions {
        &self.metadata.marks
    }

    pub(super) const fn term(&self) -> u64 {
        self.metadata.term
    }

    pub(super) const fn generation(&self) -> DataGeneration {
        self.metadata.generation
    }

    /// The caller syncs the metadata.
    pub(super) fn set_generation(&mut self, generation: DataGeneration) -> io::Result<()> {
        self.digests.stage();
        self.metadata.generation = generation;
        self.medium.store(&self.metadata, false)
    }

    pub(super) const fn record(&self) -> &FlushRecord {
        &self.metadata.flushes
    }

    /// Changes the record only in memory.
    pub(super) fn remember_record(&mut self, record: FlushRecord) {
        self.metadata.flushes = record;
    }

    pub(super) fn set_record(&mut self, record: FlushRecord) {
        self.metadata.flushes = record;
        // The next generation stores this again, and fails if the disk does.
        // The log file may be on a disk that hangs.
        if let Err(error) = self.medium.store_record(self.record())
            && !self.medium.is_abandoned()
        {
            tracing::warn!(%error, "cannot record a flush in a replica's metadata");
        }
    }

    pub(super) const fn seal(&self) -> u64 {
        self.seal
    }

    pub(super) const fn regions(&self) -> u64 {
        self.size.div_ceil(M::REGION_BYTES)
    }

    fn save(&self, runs: &[Range<u64>]) -> io::Result<()> {
        let (mut blocks, mut end) = (Vec::new(), 0);
        for run in runs {
            self.check(run)?;
            if run.start < end || run.end - runs[0].start > M::CHUNK_BYTES {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    "the blocks to save are out of order, or not in one chunk",
                ));
            }
            end = run.start;
            let whole = self.medium.read(run.clone());
            while end < run.end {
                let block = end..(end + 1).next_multiple_of(M::BLOCK_BYTES).min(run.end);
                end = block.end;
                let content =
                    match &whole {
                        Ok(data) => Ok(data
                            .slice((block.start - run.start) as usize..(end - run.start) as usize)),
                        Err(_) => self.medium.read(block.clone()),
                    };
                match content {
                    Ok(data) if data.iter().all(|byte| *byte == 0) => {
                        blocks.push(Change::Zero(block));
                    }
                    Ok(data) => blocks.push(Change::Write(block.start, data)),
                    // Only the repair gets rid of a bad sector.
                    Err(error) => tracing::warn!(%error, ?block, "cannot save an unreadable block"),
                }
            }
        }
        self.medium.save(blocks)
    }

    fn digests(&self, offset: u64, seed: u64) -> io::Result<Response> {
        let range = offset..offset.saturating_add(M::CHUNK_BYTES).min(self.size);
        self.check(&range)?;
        let next_data = self.medium.next_data(offset).min(self.size);
        if next_data >= range.end {
            return Ok(Response::Hole(next_data));
        }
        let blocks = (range.end - range.start).div_ceil(M::BLOCK_BYTES) as usize;
        let data = match SparseChunk::read(&self.medium, &range) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Err(error),
            // These match nothing, so the writer overwrites the chunk. That is how a disk gets rid of a bad sector.
            Err(_) => return Ok(Response::Digests(vec![0; blocks])),
            Ok(data) => data,
        };
        Ok(Response::Digests(data.digests(seed).collect()))
    }

    pub(super) fn check(&self, range: &Range<u64>) -> io::Result<()> {
        match !range.is_empty() && range.end <= self.size {
            true => Ok(()),
            false => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("bytes {range:?} are not in the volume"),
            )),
        }
    }
}
