//! Tracks which pages of guest memory have not arrived yet, and collects the parts of huge pages.
//!
//! This is pure bookkeeping, and many threads can use it at once.

use std::collections::HashMap;
use std::sync::Mutex;

use super::layout::PAGE_SIZE;
use super::post_copy::PostCopyError;
use super::shrinking_set::ShrinkingSet;
use crate::locked;

/// Most huge pages that can be incomplete at a time: 128 MiB. A source sends each huge page over
/// one stream, so at most as many are incomplete as there are streams and requests.
const MAX_GATHERED: usize = 64;

/// The pages that have not arrived yet.
pub(super) struct AbsentPages {
    set: ShrinkingSet,
    pages: u64,
    /// Guest pages per host page, a power of two up to 512.
    unit: u64,
    gathered: Mutex<HashMap<u64, Unit>>,
}

/// A host page that has arrived partly.
struct Unit {
    bytes: Box<[u8]>,
    have: [u64; 8],
}

/// The result of adding a part of a host page.
pub(super) enum Gathered {
    /// Other parts are still missing.
    Partly,
    /// This was the last part; the caller installs the page.
    Whole { first: u64, bytes: Box<[u8]> },
}

impl AbsentPages {
    /// An empty set for `pages` pages, on a host whose pages have `unit` of them.
    pub(super) fn new(pages: u64, unit: u64) -> Self {
        Self {
            set: ShrinkingSet::new(pages),
            pages,
            unit,
            gathered: Mutex::default(),
        }
    }

    /// Whether all these pages are inside guest memory.
    pub(super) fn are_pages(&self, first: u64, count: u64) -> bool {
        first
            .checked_add(count)
            .is_some_and(|end| end <= self.pages)
    }

    /// The number of pages that have not arrived.
    pub(super) fn count(&self) -> u64 {
        self.set.count()
    }

    pub(super) fn contains(&self, page: u64) -> bool {
        page < self.pages && self.set.next(page..page + 1, true).is_some()
    }

    /// Only valid before any page has arrived.
    pub(super) fn insert(&self, first: u64, count: u64) {
        self.set.insert(first..(first + count).min(self.pages));
    }

    pub(super) fn remove(&self, first: u64, count: u64) {
        self.set.remove(first..(first + count).min(self.pages));
    }

    /// The first run of absent pages at or after `from` and before `end`, as (first page, pages).
    pub(super) fn next_run(&self, from: u64, end: u64) -> Option<(u64, u64)> {
        let first = self.set.next(from..end, true)?;
        let after = self.set.next(first..end, false).unwrap_or(end);
        Some((first, after - first))
    }

    /// Whether these are whole host pages.
    pub(super) fn is_unit(&self, first: u64, count: u64) -> bool {
        first.is_multiple_of(self.unit) && count.is_multiple_of(self.unit)
    }

    /// Splits a range of pages at the borders of host pages.
    pub(super) fn pieces(&self, first: u64, count: u64) -> impl Iterator<Item = (u64, u64)> {
        let (unit, end) = (self.unit, first + count);
        let mut at = first;
        std::iter::from_fn(move || {
            let piece = (end - at).min(unit - at % unit);
            at += piece;
            (piece > 0).then(|| (at - piece, piece))
        })
    }

    /// Stores a part of a host page; without `bytes` the part is zero.
    pub(super) fn gather(
        &self,
        first: u64,
        count: u64,
        bytes: Option<&[u8]>,
    ) -> Result<Gathered, PostCopyError> {
        let index = first / self.unit;
        let whole_bytes = (self.unit * PAGE_SIZE) as usize;
        let mut units = locked(&self.gathered);
        if units.len() >= MAX_GATHERED && !units.contains_key(&index) {
            return Err(PostCopyError::Scattered { most: MAX_GATHERED });
        }
        let unit = units.entry(index).or_insert_with(|| Unit {
            bytes: vec![0; whole_bytes].into(),
            have: [0; 8],
        });
        let start = first % self.unit;
        if let Some(bytes) = bytes {
            let at = (start * PAGE_SIZE) as usize;
            unit.bytes[at..at + bytes.len()].copy_from_slice(bytes);
        }
        for page in start..start + count {
            unit.have[(page / 64) as usize] |= 1 << (page % 64);
        }
        let have: u32 = unit.have.iter().map(|word| word.count_ones()).sum();
        if u64::from(have) < self.unit {
            return Ok(Gathered::Partly);
        }
        let unit = units.remove(&index).expect("it was just filled");
        Ok(Gathered::Whole {
            first: index * self.unit,
            bytes: unit.bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_end_where_pages_are_there_or_nobody_asks() {
        let absent = AbsentPages::new(300, 1);
        absent.insert(60, 100);
        absent.remove(100, 1);
        assert_eq!(absent.next_run(0, 300), Some((60, 40)));
        assert_eq!(absent.next_run(70, 80), Some((70, 10)));
        assert_eq!(absent.next_run(100, 300), Some((101, 59)));
        assert_eq!(absent.next_run(160, 300), None);
        assert!(absent.contains(159) && !absent.contains(100) && !absent.contains(300));
        assert!(absent.are_pages(299, 1) && !absent.are_pages(299, 2));
        assert!(!absent.are_pages(u64::MAX, 2));
    }

    #[test]
    fn parts_of_a_huge_page_make_a_whole_one_in_any_order() {
        let absent = AbsentPages::new(4096, 512);
        let page = |byte: u8| vec![byte; PAGE_SIZE as usize];
        assert!(matches!(
            absent.gather(513, 511, None),
            Ok(Gathered::Partly)
        ));
        // Adding the same part again changes nothing.
        assert!(matches!(
            absent.gather(1000, 1, Some(&page(0))),
            Ok(Gathered::Partly)
        ));
        let Ok(Gathered::Whole { first, bytes }) = absent.gather(512, 1, Some(&page(7))) else {
            panic!("not whole");
        };
        assert_eq!((first, bytes.len()), (512, 2 << 20));
        assert!(bytes[..4096].iter().all(|&b| b == 7) && bytes[4096..].iter().all(|&b| b == 0));
    }

    #[test]
    fn pieces_do_not_cross_pages_of_the_host() {
        let absent = AbsentPages::new(4096, 512);
        let pieces: Vec<_> = absent.pieces(500, 600).collect();
        assert_eq!(pieces, [(500, 12), (512, 512), (1024, 76)]);
        assert!(absent.is_unit(512, 1024) && !absent.is_unit(512, 100));
    }

    #[test]
    fn a_source_that_scatters_parts_of_huge_pages_is_stopped() {
        let absent = AbsentPages::new(1 << 20, 512);
        for unit in 0..MAX_GATHERED as u64 {
            assert!(absent.gather(unit * 512, 1, None).is_ok());
        }
        let next = MAX_GATHERED as u64 * 512;
        assert!(absent.gather(next, 1, None).is_err());
        assert!(absent.gather(0, 2, None).is_ok(), "what is begun goes on");
    }
}
