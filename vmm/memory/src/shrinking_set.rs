//! A set of pages that is filled once, and from which many threads then remove pages.
//!
//! Post-copy fills it while the guest is paused, possibly with all memory. So only chunks that are partly in the set get
//! a bitmap. It is not a [`godwit_proto::PageSet`] behind a lock, because each page fault would wait for that lock.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The bitmap of a chunk takes 4 KiB and covers 128 MiB.
const CHUNK_PAGES: u64 = 512 * 64;

/// The set. Callers pass only pages below the number given to [`ShrinkingSet::new`].
pub(super) struct ShrinkingSet(Box<[Chunk]>);

#[derive(Default)]
struct Chunk {
    /// If not, the chunk is empty whatever `words` says.
    is_used: AtomicBool,
    /// A used chunk without a bitmap is full.
    words: OnceLock<Box<[AtomicU64]>>,
}

impl Chunk {
    fn words_or(&self, initial: u64) -> &[AtomicU64] {
        let words = (0..CHUNK_PAGES / 64).map(|_| AtomicU64::new(initial));
        self.words.get_or_init(|| words.collect())
    }

    fn next(&self, pages: Range<u64>, value: bool) -> Option<u64> {
        let is_used = self.is_used.load(Ordering::Acquire);
        let Some(words) = self.words.get().filter(|_| is_used) else {
            return (is_used == value).then_some(pages.start);
        };
        masks(pages).find_map(|(index, mask)| {
            let word = words[index as usize].load(Ordering::Acquire);
            let bits = if value { word } else { !word } & mask;
            (bits != 0).then(|| index * 64 + u64::from(bits.trailing_zeros()))
        })
    }
}

impl ShrinkingSet {
    pub(super) fn new(pages: u64) -> Self {
        Self(
            (0..pages.div_ceil(CHUNK_PAGES))
                .map(|_| Chunk::default())
                .collect(),
        )
    }

    /// Adds pages. Only valid before the set is shared and before the first removal.
    pub(super) fn insert(&self, pages: Range<u64>) {
        for (index, pages) in split(pages, CHUNK_PAGES) {
            let chunk = &self.0[index as usize];
            if !chunk.is_used.swap(true, Ordering::AcqRel) && pages != (0..CHUNK_PAGES) {
                chunk.words_or(0);
            }
            if let Some(words) = chunk.words.get() {
                for (index, mask) in masks(pages) {
                    words[index as usize].fetch_or(mask, Ordering::AcqRel);
                }
            }
        }
    }

    pub(super) fn remove(&self, pages: Range<u64>) {
        for (index, pages) in split(pages, CHUNK_PAGES) {
            let chunk = &self.0[index as usize];
            if pages == (0..CHUNK_PAGES) {
                chunk.is_used.store(false, Ordering::Release);
            } else if chunk.is_used.load(Ordering::Acquire) {
                let words = chunk.words_or(u64::MAX);
                for (index, mask) in masks(pages) {
                    words[index as usize].fetch_and(!mask, Ordering::AcqRel);
                }
            }
        }
    }

    pub(super) fn count(&self) -> u64 {
        let ones = |word: &AtomicU64| u64::from(word.load(Ordering::Relaxed).count_ones());
        let count = |chunk: &Chunk| match chunk.words.get() {
            _ if !chunk.is_used.load(Ordering::Acquire) => 0,
            Some(words) => words.iter().map(ones).sum(),
            None => CHUNK_PAGES,
        };
        self.0.iter().map(count).sum()
    }

    /// The first of `pages` whose membership is `value`.
    pub(super) fn next(&self, pages: Range<u64>, value: bool) -> Option<u64> {
        split(pages, CHUNK_PAGES).find_map(|(index, pages)| {
            Some(index * CHUNK_PAGES + self.0[index as usize].next(pages, value)?)
        })
    }
}

/// Splits `pages` into aligned groups of `size`, as (number of the group, pages within it).
fn split(pages: Range<u64>, size: u64) -> impl Iterator<Item = (u64, Range<u64>)> {
    let groups = (pages.start / size..pages.end.div_ceil(size)).map(move |index| {
        let base = index * size;
        (
            index,
            pages.start.saturating_sub(base)..(pages.end - base).min(size),
        )
    });
    groups.filter(|(_, pages)| !pages.is_empty())
}

/// The bits of `pages`, as (index of the word, mask).
fn masks(pages: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
    split(pages, 64).map(|(index, bits)| {
        (
            index,
            (u64::MAX >> (64 - bits.end)) & (u64::MAX << bits.start),
        )
    })
}

#[cfg(test)]
mod tests {
    use godwit_proto::PageSet;

    use super::*;

    #[test]
    fn it_equals_a_page_set_around_the_borders_of_chunks() {
        const PAGES: u64 = 2 * CHUNK_PAGES + 70;
        let borders = [0, 5, CHUNK_PAGES, CHUNK_PAGES + 65, 2 * CHUNK_PAGES, PAGES];
        let ranges = borders
            .iter()
            .flat_map(|&first| borders.map(|end| (first, end)));
        let ranges = ranges.filter(|(first, end)| first <= end);
        for added in ranges.clone() {
            for (first, end) in ranges.clone() {
                let (set, mut model) = (ShrinkingSet::new(PAGES), PageSet::empty(PAGES));
                for (first, end) in [(9, 11), added] {
                    set.insert(first..end);
                    model.insert_run(first, end - first);
                }
                set.remove(first..end);
                model.remove_run(first, end - first);
                assert_eq!(set.count(), model.count());
                for from in borders {
                    let length = |first| set.next(first..PAGES, false).unwrap_or(PAGES) - first;
                    let run = set
                        .next(from..PAGES, true)
                        .map(|first| (first, length(first)));
                    assert_eq!(run, model.next_run(from));
                }
            }
        }
    }

    #[test]
    fn only_partly_removed_chunks_take_memory() {
        let set = ShrinkingSet::new(1 << 28);
        set.insert(0..1 << 28);
        set.remove(7..1 << 27);
        assert_eq!(set.count(), 7 + (1 << 27));
        assert_eq!(set.0.iter().filter_map(|of| of.words.get()).count(), 1);
    }
}
