//! Marks the first and the last word of pages. That allocates them and reveals a discarded or misplaced page, at a fraction of
//! the cost of filling them.

use crate::logic::random::mix;
use crate::logic::span::PAGE;

/// A page-aligned range of RAM that one task owns.
#[derive(Clone, Copy)]
pub(super) struct Marks {
    start: u64,
    bytes: u64,
}

impl Marks {
    /// # Safety
    /// While the result is in use, the range must be mapped RAM that nobody else uses.
    pub(super) unsafe fn new(start: u64, bytes: u64) -> Self {
        Self { start, bytes }
    }

    pub(super) fn write(self) {
        for word in self.pages().flatten() {
            // SAFETY: within the range, by the promise to `new`.
            unsafe { (word as *mut u64).write_volatile(mark(word)) };
        }
    }

    /// The number of pages that lack a mark.
    pub(super) fn count_wrong(self) -> u64 {
        self.count(|word, found| found != mark(word))
    }

    /// The number of pages that have lost a mark to a zero.
    pub(super) fn count_zeroed(self) -> u64 {
        self.count(|_, found| found == 0)
    }

    fn count(self, matches: impl Fn(u64, u64) -> bool) -> u64 {
        // SAFETY: as in `write`.
        let test = |word: &u64| matches(*word, unsafe { (*word as *const u64).read_volatile() });
        self.pages().filter(|words| words.iter().any(test)).count() as u64
    }

    fn pages(self) -> impl Iterator<Item = [u64; 2]> {
        let pages = (self.start..self.start + self.bytes).step_by(PAGE as usize);
        pages.map(|page| [page, page + PAGE - 8])
    }
}

fn mark(address: u64) -> u64 {
    mix(address) | 1
}
