//! Keeps pages that were never touched out of the samples of a forecast.

use crate::PageSet;
use crate::ports::GuestMemory;

/// Pages that are checked together for whether they were ever touched.
const UNTOUCHED_PAGES: u64 = 64;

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
