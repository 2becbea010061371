//! The log of pages that devices wrote, for one range of RAM.
//!
//! It is collected while the guest is paused for a migration. A flat bitmap, such as vm-memory's, takes 32 MiB and four
//! million atomic operations for a guest of 1 TiB. This one has chunks that are allocated on the first write, and a
//! collection reads only those that were written since the last one.
//!
//! # No write is missed
//!
//! A device writes the page, sets its bit, and then makes sure that the chunk's flag is set. A collection clears the
//! flag and then takes the bits. All these operations are `SeqCst`, so they have one order. If a collection does not see
//! a bit, it cleared the flag before the device looked at it, so the flag ends up set for the next collection. The bit is
//! always set by a read-modify-write, even if it is set already: that makes the page's content visible to the collection
//! that takes the bit. Devices are paused before the last collection, so none is between two steps then.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use vm_memory::bitmap::{Bitmap, NewBitmap, RefSlice, WithBitmapSlice};

use super::layout::PAGE_SIZE;

const PAGE_BYTES: usize = PAGE_SIZE as usize;
/// A chunk takes 4 KiB and covers 128 MiB.
const CHUNK_WORDS: usize = 512;
const CHUNK_PAGES: usize = CHUNK_WORDS * 64;

/// Parts of a bitmap, as (index of the first word, words).
pub type BitmapParts = Vec<(usize, Vec<u64>)>;

/// The pages that devices wrote. Offsets beyond the end are ignored.
#[derive(Debug, Default)]
pub struct DeviceLog {
    pages: usize,
    chunks: Box<[Chunk]>,
    /// The mapping of the log's region, if vm-memory does not own it. Nothing else lives exactly as long as a region.
    pub(crate) reservation: Option<crate::ram::Reservation>,
}

#[derive(Debug, Default)]
struct Chunk {
    is_written: AtomicBool,
    words: OnceLock<Box<[AtomicU64; CHUNK_WORDS]>>,
}

impl DeviceLog {
    /// Removes and returns all marks.
    pub fn take(&self) -> BitmapParts {
        let take = |word: &AtomicU64| match word.load(SeqCst) {
            0 => 0,
            _ => word.swap(0, SeqCst),
        };
        let mut parts = Vec::new();
        for (index, chunk) in self.chunks.iter().enumerate() {
            if chunk.is_written.load(SeqCst)
                && chunk.is_written.swap(false, SeqCst)
                && let Some(words) = chunk.words.get()
            {
                parts.push((index * CHUNK_WORDS, words.iter().map(take).collect()));
            }
        }
        parts
    }

    /// Removes the mark of the page at `offset`, and returns whether it had one.
    #[inline]
    pub fn take_page(&self, offset: usize) -> bool {
        self.bit(offset).is_some_and(|(word, bit)| {
            word.load(SeqCst) & bit != 0 && word.fetch_and(!bit, SeqCst) & bit != 0
        })
    }

    #[inline]
    fn bit(&self, offset: usize) -> Option<(&AtomicU64, u64)> {
        let page = offset / PAGE_BYTES;
        let words = self.chunks.get(page / CHUNK_PAGES)?.words.get()?;
        Some((&words[page % CHUNK_PAGES / 64], 1 << (page % 64)))
    }
}

impl<'a> WithBitmapSlice<'a> for DeviceLog {
    type S = RefSlice<'a, Self>;
}

impl Bitmap for DeviceLog {
    #[inline]
    fn mark_dirty(&self, offset: usize, len: usize) {
        if len == 0 {
            return;
        }
        let end = offset.saturating_add(len).div_ceil(PAGE_BYTES);
        let (mut page, end) = (offset / PAGE_BYTES, end.min(self.pages));
        while page < end {
            let count = (64 - page % 64).min(end - page);
            let mask = (u64::MAX >> (64 - count)) << (page % 64);
            let chunk = &self.chunks[page / CHUNK_PAGES];
            let empty = || Box::new([const { AtomicU64::new(0) }; CHUNK_WORDS]);
            chunk.words.get_or_init(empty)[page % CHUNK_PAGES / 64].fetch_or(mask, SeqCst);
            // Reading first keeps the cache line shared between the threads of devices.
            if !chunk.is_written.load(SeqCst) {
                chunk.is_written.store(true, SeqCst);
            }
            page += count;
        }
    }

    #[inline]
    fn dirty_at(&self, offset: usize) -> bool {
        self.bit(offset)
            .is_some_and(|(word, bit)| word.load(SeqCst) & bit != 0)
    }

    #[inline]
    fn slice_at(&self, offset: usize) -> RefSlice<'_, Self> {
        RefSlice::new(self, offset)
    }
}

impl NewBitmap for DeviceLog {
    fn with_len(len: usize) -> Self {
        let pages = len.div_ceil(PAGE_BYTES);
        let chunks = (0..pages.div_ceil(CHUNK_PAGES)).map(|_| Chunk::default());
        Self {
            reservation: None,
            pages,
            chunks: chunks.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::PageSet;

    use super::*;

    fn collect(log: &DeviceLog, into: &mut PageSet) {
        for (word, bits) in log.take() {
            into.insert_words(word as u64 * 64, &bits);
        }
    }

    #[test]
    fn only_written_chunks_are_allocated_and_collected() {
        let pages = (1 << 28) - 3;
        let log = DeviceLog::with_len(pages * PAGE_BYTES);
        log.mark_dirty(77, 0);
        log.mark_dirty(CHUNK_PAGES * PAGE_BYTES - 1, 100 * PAGE_BYTES + 2);
        log.mark_dirty(pages * PAGE_BYTES - 1, usize::MAX);
        log.mark_dirty(usize::MAX, 1);
        log.slice_at(PAGE_BYTES).mark_dirty(PAGE_BYTES, 1);
        assert!(log.dirty_at(2 * PAGE_BYTES) && !log.dirty_at(usize::MAX));
        assert!(log.take_page(2 * PAGE_BYTES) && !log.take_page(2 * PAGE_BYTES));
        let allocated = log.chunks.iter().filter_map(|chunk| chunk.words.get());
        assert_eq!(allocated.count(), 3);
        let mut written = PageSet::empty(1 << 29);
        collect(&log, &mut written);
        let expected = [(CHUNK_PAGES as u64 - 1, 102), (pages as u64 - 1, 1)];
        assert_eq!(written.runs().collect::<Vec<_>>(), expected);
        assert!(log.take().is_empty());
    }

    #[test]
    fn writes_during_collections_are_not_missed() {
        const CHUNKS: usize = 512;
        const EACH: usize = 256;
        let log = DeviceLog::with_len(CHUNKS * CHUNK_PAGES * PAGE_BYTES);
        let mut written = PageSet::empty(log.pages as u64);
        std::thread::scope(|scope| {
            let device = scope.spawn(|| {
                for first in (0..log.pages).step_by(CHUNK_PAGES) {
                    (first..first + EACH).for_each(|page| log.mark_dirty(page * PAGE_BYTES, 1));
                }
            });
            while !device.is_finished() {
                collect(&log, &mut written);
            }
        });
        collect(&log, &mut written);
        assert_eq!(written.count(), (CHUNKS * EACH) as u64);
    }
}
