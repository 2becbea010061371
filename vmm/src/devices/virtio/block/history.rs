//! What a disk remembers about writes: which regions have changed since when (BAK-07), and what they contained at the
//! moments that are being read (BAK-02).
//!
//! The guest never waits for a reader. Before it overwrites a page that a reader still needs, the page is copied to that
//! reader's scratch file. If that fails, the reader fails.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use godwit_proto::PageSet;
use rustix::fs::{FallocateFlags, fallocate};

use super::DiskMirror;
use super::disk::Disk;
use super::mirror::run_watched;

const MIN_REGION_BYTES: u64 = 1 << 20;
/// Bounds the table of changes to 1 MiB.
const MAX_REGIONS: u64 = 1 << 18;
/// The unit of a reader.
const BLOCK_BYTES: u64 = 64 << 10;
/// The unit that is copied before a write. A block has one for each bit of a `u16`.
const PAGE_BYTES: u64 = BLOCK_BYTES / u16::BITS as u64;
/// Copying this many pages singly costs about as much as copying their block. A further write to it copies the rest.
const MAX_SINGLE_PAGES: u32 = 3;
/// Bounds a reader's table of partly copied blocks to about 10 MiB. Further blocks are copied whole.
const MAX_PARTLY_SAVED: usize = if cfg!(test) { 4 } else { 1 << 19 };
/// The most blocks that are listed at a time, because the guest's writes wait meanwhile.
const MAX_LISTED: usize = if cfg!(test) { 3 } else { 8192 };
const MAX_READERS: usize = 8;

/// The history of one disk in this process.
#[derive(Debug)]
pub struct DiskHistory {
    /// Weak, so that no reader keeps the disk locked after its VM has ended.
    disk: Weak<Disk>,
    /// Changes only while `state` is locked.
    size_bytes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// One more than the number of the last capture.
    generation: u32,
    /// The generation of each region's last write, or 0.
    written: Vec<u32>,
    moments: Vec<Moment>,
}

/// The blocks of one capture.
#[derive(Debug)]
struct Moment {
    number: u32,
    scratch: Arc<File>,
    /// The blocks that the reader has yet to read, and that have a page still on the disk.
    on_disk: PageSet,
    /// Those that have a page in the scratch file instead. Pages of zeros are holes there.
    saved: PageSet,
    /// For each block that is in both, the pages in the scratch file.
    partly_saved: BTreeMap<u64, u16>,
    failure: Option<String>,
}

/// A disk as it was at one moment. Each block can be read once. Dropping it ends the copying.
#[derive(Debug)]
pub struct PointInTime {
    history: Arc<DiskHistory>,
    number: u32,
}

fn region_bytes(size_bytes: u64) -> u64 {
    size_bytes
        .div_ceil(MAX_REGIONS)
        .next_power_of_two()
        .max(MIN_REGION_BYTES)
}

fn blocks(range: &Range<u64>) -> Range<u64> {
    range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)
}

/// The runs of `set` within `blocks`.
fn runs_in(set: &PageSet, blocks: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let first_from = move |from: u64| {
        let first = (from..blocks.end).find(|block| set.contains(*block))?;
        Some(
            first
                ..(first..blocks.end)
                    .find(|block| !set.contains(*block))
                    .unwrap_or(blocks.end),
        )
    };
    std::iter::successors(first_from(blocks.start), move |run| first_from(run.end))
}

/// The pages of `block` that `range` touches.
fn pages_in(block: u64, range: &Range<u64>) -> u16 {
    let within = |offset: u64| offset.saturating_sub(block * BLOCK_BYTES).min(BLOCK_BYTES);
    let below = |page: u64| ((1_u32 << page) - 1) as u16;
    below(within(range.end).div_ceil(PAGE_BYTES)) & !below(within(range.start) / PAGE_BYTES)
}

/// Appends the bytes of some pages of `block` to `ranges`, and joins those that touch.
fn append_pages(ranges: &mut Vec<Range<u64>>, block: u64, mut pages: u16) {
    while pages != 0 {
        let first = pages.trailing_zeros();
        let end = first + (pages >> first).trailing_ones();
        pages &= u16::MAX.checked_shl(end).unwrap_or(0);
        let [start, end] =
            [first, end].map(|page| block * BLOCK_BYTES + u64::from(page) * PAGE_BYTES);
        match ranges.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => ranges.push(start..end),
        }
    }
}

impl DiskHistory {
    pub(super) fn new(disk: &Arc<Disk>) -> Arc<Self> {
        let size_bytes = disk.bytes();
        let written = vec![0; size_bytes.div_ceil(region_bytes(size_bytes)) as usize];
        let state = Mutex::new(State {
            generation: 1,
            written,
            moments: Vec::new(),
        });
        Arc::new(Self {
            disk: Arc::downgrade(disk),
            size_bytes: size_bytes.into(),
            state,
        })
    }

    /// The size of the disk.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Acquire)
    }

    /// The size of the regions of [`DiskHistory::generations`].
    #[must_use]
    pub fn region_bytes(&self) -> u64 {
        region_bytes(self.size_bytes())
    }

    /// Follows the disk's growth. Readers fail, and everything counts as changed.
    pub(super) fn resize(&self, size_bytes: u64) {
        let mut state = self.state();
        state
            .moments
            .iter_mut()
            .for_each(|moment| moment.fail("the disk was resized".into()));
        state.written =
            vec![state.generation; size_bytes.div_ceil(region_bytes(size_bytes)) as usize];
        self.size_bytes.store(size_bytes, Ordering::Release);
    }

    /// Fails the readers, because the disk continues on its other replicas (REP-33).
    pub(super) fn fail_readers_of_stale_file(&self) {
        let moments = &mut self.state().moments;
        moments.iter_mut().for_each(Moment::fail_as_stale);
    }

    /// Gives the captures of a new disk the same numbers as those of the VM's `other` disks.
    pub(crate) fn number_like(&self, other: &Self) {
        let generation = other.state().generation;
        let mut state = self.state();
        state.generation = generation;
        state.written.fill(generation);
    }

    /// For each region, 0 if it was never written, or else one more than the number of the last capture before its last
    /// write. So it has changed since capture `n` if its value is above `n`.
    #[must_use]
    pub fn generations(&self) -> Vec<u32> {
        self.state().written.clone()
    }

    /// The inode of the disk's file and the time of its last change, in nanoseconds.
    #[must_use]
    pub fn file_stamp(&self) -> Option<(u64, i128)> {
        let found = self.disk.upgrade()?.file().metadata().ok()?;
        Some((
            found.ino(),
            i128::from(found.mtime()) * 1_000_000_000 + i128::from(found.mtime_nsec()),
        ))
    }

    /// Must precede every change of the disk.
    pub(super) fn before_write(
        &self,
        disk: &Arc<Disk>,
        range: Range<u64>,
        mirror: Option<&dyn DiskMirror>,
    ) {
        let mut state = self.state();
        self.mark(&mut state, &range);
        for moment in &mut state.moments {
            let ranges = moment.mark_saved(disk, &range);
            if ranges.is_empty() {
                continue;
            }
            let (disk, scratch) = (disk.clone(), moment.scratch.clone());
            match run_watched(mirror, move || copy(&disk, &scratch, ranges)) {
                Some(Ok(())) => {}
                Some(Err(error)) => moment.fail(format!(
                    "cannot keep the old content of a block that the VM overwrites: {error}"
                )),
                None => moment.fail_as_stale(),
            }
        }
    }

    /// Returns false if a reader needs part of the range. A discard is only a hint, and copying up to 1 GiB would stall the
    /// guest.
    pub(super) fn may_discard(&self, range: Range<u64>) -> bool {
        let mut state = self.state();
        let is_needed = state
            .moments
            .iter()
            .any(|moment| runs_in(&moment.on_disk, blocks(&range)).next().is_some());
        if !is_needed {
            self.mark(&mut state, &range);
        }
        !is_needed
    }

    fn mark(&self, state: &mut State, range: &Range<u64>) {
        let regions = (range.start / self.region_bytes()) as usize
            ..range.end.div_ceil(self.region_bytes()) as usize;
        if let Some(regions) = state.written.get_mut(regions) {
            regions.fill(state.generation);
        }
    }

    /// Whether another capture is possible.
    pub(crate) fn has_room(&self) -> bool {
        let state = self.state();
        state.moments.len() < MAX_READERS && state.generation < u32::MAX - 1
    }

    /// Keeps the disk readable as it is now. No write may be in progress. `scratch` must be a hole as long as the disk.
    pub(crate) fn capture(self: &Arc<Self>, scratch: File) -> PointInTime {
        let count = self.size_bytes().div_ceil(BLOCK_BYTES);
        let mut state = self.state();
        let number = state.generation;
        state.generation += 1;
        let (on_disk, saved) = (PageSet::full(count), PageSet::empty(count));
        state.moments.push(Moment {
            number,
            scratch: Arc::new(scratch),
            on_disk,
            saved,
            partly_saved: BTreeMap::new(),
            failure: None,
        });
        PointInTime {
            history: self.clone(),
            number,
        }
    }

    /// Fails the readers, because another process may write to the disk from now on.
    pub(crate) fn abandon(&self) {
        for moment in &mut self.state().moments {
            moment.on_disk.clear();
            moment.failure = Some("the VM was migrated".into());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Moment {
    /// Returns what must be copied to the scratch file before `range` changes. If that fails, so must the moment.
    fn mark_saved(&mut self, disk: &Disk, range: &Range<u64>) -> Vec<Range<u64>> {
        let reads_pages = disk
            .direct()
            .is_none_or(|needed| u64::from(needed.offset) <= PAGE_BYTES);
        let mut copies = Vec::new();
        for block in blocks(range) {
            if !self.on_disk.contains(block) {
                continue;
            }
            let before = self.partly_saved.get(&block).copied().unwrap_or(0);
            let touched = pages_in(block, range);
            let is_busy = before.count_ones() >= MAX_SINGLE_PAGES && touched & !before != 0;
            let is_table_full = before == 0 && self.partly_saved.len() >= MAX_PARTLY_SAVED;
            let after = match is_table_full || is_busy || !reads_pages {
                true => u16::MAX,
                false => before | touched,
            };
            append_pages(&mut copies, block, after & !before);
            self.saved.insert_run(block, 1);
            if after == u16::MAX {
                self.on_disk.remove_run(block, 1);
                self.partly_saved.remove(&block);
            } else {
                self.partly_saved.insert(block, after);
            }
        }
        copies
    }

    /// Forgets the blocks of `range`, and returns the bytes that were saved.
    fn release(&mut self, range: &Range<u64>) -> Vec<Range<u64>> {
        let (blocks, mut saved) = (blocks(range), Vec::new());
        for block in runs_in(&self.saved, blocks.clone()).flatten() {
            append_pages(
                &mut saved,
                block,
                self.partly_saved.remove(&block).unwrap_or(u16::MAX),
            );
        }
        self.on_disk
            .remove_run(blocks.start, blocks.end - blocks.start);
        self.saved
            .remove_run(blocks.start, blocks.end - blocks.start);
        saved
    }

    fn fail(&mut self, reason: String) {
        self.on_disk.clear();
        self.failure = Some(reason);
        // The guest may need the space.
        free(&self.scratch, &(0..self.saved.capacity() * BLOCK_BYTES));
    }

    fn fail_as_stale(&mut self) {
        // Freeing the scratch file could hang too.
        self.on_disk.clear();
        self.failure = Some("the host's disk hangs or has failed".into());
    }
}

fn copy(disk: &Disk, scratch: &File, ranges: Vec<Range<u64>>) -> io::Result<()> {
    const STEP_BYTES: u64 = 1 << 20;
    let mut buffer = Vec::new();
    for range in ranges {
        let end = range.end.min(disk.bytes());
        for offset in (range.start..end).step_by(STEP_BYTES as usize) {
            buffer.resize((end - offset).min(STEP_BYTES) as usize, 0);
            disk.read_exact_at(&mut buffer, offset)?;
            if buffer.iter().any(|byte| *byte != 0) {
                scratch.write_all_at(&buffer, offset)?;
            }
        }
    }
    Ok(())
}

fn free(scratch: &File, range: &Range<u64>) {
    // Otherwise the space is freed when the file is closed.
    let _ = fallocate(
        scratch,
        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
        range.start,
        range.end - range.start,
    );
}

impl PointInTime {
    /// The unit of reads, except at the end of the disk.
    pub const BLOCK_BYTES: u64 = BLOCK_BYTES;

    /// The number of this capture in this process, from 1.
    #[must_use]
    pub const fn number(&self) -> u32 {
        self.number
    }

    /// The history of the disk.
    #[must_use]
    pub fn history(&self) -> &DiskHistory {
        &self.history
    }

    /// The end of the zeros at `offset` that need not be read; `offset` if there may be data.
    ///
    /// # Errors
    /// The moment is lost.
    pub fn zeros_until(&self, offset: u64) -> io::Result<u64> {
        // In this order: a block is saved before it can become a hole.
        let data = self.disk()?.next_data(offset).unwrap_or(u64::MAX);
        let saved = self.with_moment(|moment| Ok(moment.saved.next_run(offset / BLOCK_BYTES)))?;
        Ok(saved
            .map_or(data, |(block, _)| data.min(block * BLOCK_BYTES))
            .min(self.history.size_bytes())
            .max(offset))
    }

    /// The next ranges that are in the scratch file, in the blocks that begin at or after `offset`, and whether they are the last.
    ///
    /// # Errors
    /// The moment is lost.
    pub fn saved_from(&self, offset: u64) -> io::Result<(Vec<Range<u64>>, bool)> {
        self.with_moment(|moment| {
            let first = moment.saved.next_run(offset.div_ceil(BLOCK_BYTES));
            let runs =
                std::iter::successors(first, |(start, count)| moment.saved.next_run(start + count));
            let mut saved = runs.flat_map(|(start, count)| start..start + count);
            let mut ranges = Vec::new();
            for block in saved.by_ref().take(MAX_LISTED) {
                let pages = moment.partly_saved.get(&block).copied();
                append_pages(&mut ranges, block, pages.unwrap_or(u16::MAX));
            }
            if let Some(last) = ranges.last_mut() {
                last.end = last.end.min(self.history.size_bytes());
            }
            Ok((ranges, saved.next().is_none()))
        })
    }

    /// Reads whole blocks.
    ///
    /// # Errors
    /// A block was read before, the moment is lost, or a file cannot be read.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let range = self.check(offset..offset.saturating_add(buffer.len() as u64))?;
        // Without the lock, which would stall the guest. A page that is overwritten meanwhile was saved first.
        self.disk()?.read_exact_at(buffer, offset)?;
        let (scratch, saved) = self.with_moment(|moment| {
            match blocks(&range)
                .all(|block| moment.on_disk.contains(block) || moment.saved.contains(block))
            {
                true => Ok((moment.scratch.clone(), moment.release(&range))),
                false => Err(io::Error::other("a block was read twice")),
            }
        })?;
        for run in &saved {
            let run = run.start.min(range.end)..run.end.min(range.end);
            scratch.read_exact_at(
                &mut buffer[(run.start - offset) as usize..(run.end - offset) as usize],
                run.start,
            )?;
        }
        if !saved.is_empty() {
            free(&scratch, &range);
        }
        // A failure meanwhile has emptied the scratch file.
        self.with_moment(|_| Ok(()))
    }

    /// Declares that whole blocks will not be read.
    ///
    /// # Errors
    /// The range is invalid, or the moment is lost.
    pub fn skip(&self, range: Range<u64>) -> io::Result<()> {
        let range = self.check(range)?;
        self.with_moment(|moment| {
            let blocks = blocks(&range);
            let count = blocks.end - blocks.start;
            moment.on_disk.remove_run(blocks.start, count);
            moment.saved.remove_run(blocks.start, count);
            moment
                .partly_saved
                .extract_if(blocks, |_, _| true)
                .for_each(drop);
            Ok(())
        })
    }

    fn check(&self, range: Range<u64>) -> io::Result<Range<u64>> {
        let size = self.history.size_bytes();
        let is_boundary =
            |offset: u64| offset == size || offset < size && offset.is_multiple_of(BLOCK_BYTES);
        match range.start < range.end && is_boundary(range.start) && is_boundary(range.end) {
            true => Ok(range),
            false => Err(io::Error::other(
                "the range does not consist of whole blocks of the disk",
            )),
        }
    }

    fn disk(&self) -> io::Result<Arc<Disk>> {
        self.history
            .disk
            .upgrade()
            .ok_or_else(|| io::Error::other("the VM has stopped"))
    }

    fn with_moment<T>(&self, act: impl FnOnce(&mut Moment) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.history.state();
        let moment = state
            .moments
            .iter_mut()
            .find(|moment| moment.number == self.number);
        let moment = moment.expect("only dropping the reader removes its moment");
        match &moment.failure {
            Some(reason) => Err(io::Error::other(reason.clone())),
            None => act(moment),
        }
    }
}

impl Drop for PointInTime {
    fn drop(&mut self) {
        let ended: Vec<_> = self
            .history
            .state()
            .moments
            .extract_if(.., |moment| moment.number == self.number)
            .collect();
        // Closing a large scratch file takes long, so the lock is released first.
        drop(ended);
    }
}
