//! Finds memory that was never touched, so that the cost of a migration depends on the memory in use (MIG-26).
//!
//! A running guest may touch a hole right after it was found. So a hole only sets the size of a piece of work: the encoder
//! checks again, after the dirty log was armed, before it sends any page as zeros.

use godwit_proto::migrate::PageRun;

use crate::PageSet;
use crate::ports::GuestMemory;

/// Pages that are checked together for whether they were ever touched.
const UNTOUCHED_PAGES: u64 = 64;

/// Holes are found in multiples of this many pages: 256 MiB.
pub(super) const HOLE_PAGES: u64 = 1 << 16;

/// The untouched RAM that begins at `first`, of at most `most` pages; `None` if there is less than [`HOLE_PAGES`].
pub(super) fn hole_at(memory: &dyn GuestMemory, first: u64, most: u64) -> Option<PageRun> {
    let is_hole = |units| memory.is_untouched(first, units * HOLE_PAGES);
    let most = most.min(memory.ram_pages().saturating_sub(first));
    let (mut low, mut high) = (1, most / HOLE_PAGES);
    if high == 0 || !is_hole(low) {
        return None;
    }
    while low < high {
        let middle = (low + high).div_ceil(2);
        if is_hole(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    let count = low * HOLE_PAGES;
    Some(PageRun { first, count })
}

/// The pages that a forecast samples. Samples of all RAM would hardly ever hit the data of a large, mostly empty guest.
pub(super) fn pages_to_sample(memory: &dyn GuestMemory) -> PageSet {
    let mut pages = memory.populated();
    // The first pages always stay, so that there is a sample.
    let mut first = HOLE_PAGES;
    while first < memory.ram_pages() {
        let count = hole_at(memory, first, u64::MAX).map_or(0, |hole| hole.count);
        pages.remove_run(first, count);
        first += count + HOLE_PAGES;
    }
    pages
}

/// Removes pages that were never touched, and so are zero, from `pages`: reading them would
/// allocate memory.
pub(super) fn leave_out_untouched(pages: &mut PageSet, memory: &dyn GuestMemory) {
    let runs: Vec<_> = pages.runs().collect();
    for (first, count) in runs {
        for piece in (first..first + count).step_by(UNTOUCHED_PAGES as usize) {
            let count = UNTOUCHED_PAGES.min(first + count - piece);
            if memory.is_untouched(piece, count) {
                pages.remove_run(piece, count);
            }
        }
    }
}

#[cfg(test)]
mod tests;
