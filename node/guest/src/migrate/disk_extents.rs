//! Finds the pages of local disks that a migration has to send, so that its cost follows their data and not their size
//! (MIG-24).
//!
//! The target's files start out blank. A page may therefore be skipped if it was never sent and is a hole now, provided
//! that the write log was started, or collected, before the hole was seen: a write that the search misses is in the log.

use std::ops::Range;
use std::time::{Duration, Instant};

use godwit_proto::PageSet;

/// A search records this many extents exactly, in at most 10 MiB. Further ones are rounded to whole groups, which take no
/// memory and bound the number of system calls. The encoder still skips the holes within a group.
const EXACT_EXTENTS: u32 = 16_384;
const GROUP: u64 = PageSet::GROUP_PAGES;

/// After this time a search counts everything that remains as data, because the target hears nothing meanwhile.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);

/// Logged runs of at least this many pages may be discards of holes, and are worth a system call.
const LONG_RUN_PAGES: u64 = 512;

/// Where disks have data.
pub(super) trait Extents {
    /// The first extent of data at or after page `from`; never empty.
    fn next_data(&self, from: u64) -> Option<Range<u64>>;
}

/// A superset of the disk pages that were sent or are due to be sent. All other pages are zero at the target.
pub(super) struct SentExtents(PageSet);

impl SentExtents {
    /// Nothing was sent of `pages` pages.
    pub(super) fn new(pages: u64) -> Self {
        Self(PageSet::empty(pages))
    }

    /// The pages from `first` on that may hold data.
    pub(super) fn find_data(&mut self, disks: &impl Extents, first: u64) -> PageSet {
        let mut found = PageSet::empty(self.0.capacity());
        Search::new(SEARCH_TIMEOUT).add(disks, first..found.capacity(), &mut found);
        self.0.union(&found);
        found
    }

    /// The pages of `written`, just collected from the log, that have to be sent. Without this filter a guest that runs
    /// `fstrim` would make the migration send its whole disk.
    pub(super) fn select(&mut self, disks: &impl Extents, mut written: PageSet) -> PageSet {
        let mut unsent = PageSet::empty(written.capacity());
        for (first, count) in written.runs().filter(|run| run.1 >= LONG_RUN_PAGES) {
            unsent.insert_run(first, count);
        }
        unsent.subtract(&self.0);
        written.subtract(&unsent);
        let mut search = Search::new(SEARCH_TIMEOUT);
        for (first, count) in unsent.runs() {
            search.add(disks, first..first + count, &mut written);
        }
        let mut groups = written.clone();
        groups.widen(GROUP);
        self.0.union(&groups);
        written
    }
}

/// A search for data, bounded in time and memory.
struct Search {
    exact_extents_left: u32,
    deadline: Instant,
}

impl Search {
    fn new(timeout: Duration) -> Self {
        Self {
            exact_extents_left: EXACT_EXTENTS,
            deadline: Instant::now() + timeout,
        }
    }

    /// Adds the pages of `range` that may hold data to `found`.
    fn add(&mut self, disks: &impl Extents, range: Range<u64>, found: &mut PageSet) {
        let mut from = range.start;
        while from < range.end {
            if Instant::now() >= self.deadline {
                return found.insert_run(from, range.end - from);
            }
            let Some(mut data) = disks.next_data(from).filter(|data| data.start < range.end) else {
                return;
            };
            match self.exact_extents_left.checked_sub(1) {
                Some(left) => self.exact_extents_left = left,
                None => data = data.start / GROUP * GROUP..data.end.next_multiple_of(GROUP),
            }
            let (first, end) = (data.start.max(from), data.end.min(range.end));
            found.insert_run(first, end - first);
            from = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const TIB: u64 = 1 << 28;
    const NO_TIMEOUT: Duration = Duration::from_secs(3600);

    impl Extents for PageSet {
        fn next_data(&self, from: u64) -> Option<Range<u64>> {
            let (first, count) = self.next_run(from)?;
            Some(first..first + count)
        }
    }

    /// A disk on which every other page has data, and the number of searches so far.
    struct Fragmented(Cell<u64>);

    impl Extents for Fragmented {
        fn next_data(&self, from: u64) -> Option<Range<u64>> {
            self.0.set(self.0.get() + 1);
            let first = from.next_multiple_of(2);
            Some(first..first + 1)
        }
    }

    fn set(runs: &[(u64, u64)]) -> PageSet {
        let mut set = PageSet::empty(15 * TIB);
        for &(first, count) in runs {
            set.insert_run(first, count);
        }
        set
    }

    #[test]
    fn only_the_data_of_a_huge_disk_is_found() {
        let disk = set(&[(512, 3), (TIB, 1 << 18), (15 * TIB - 1, 1)]);
        assert_eq!(SentExtents::new(15 * TIB).find_data(&disk, 512), disk);
    }

    #[test]
    fn a_fragmented_disk_is_searched_with_bounded_calls_and_memory() {
        let (disk, mut found) = (Fragmented(Cell::new(0)), PageSet::empty(TIB / 4));
        Search::new(NO_TIMEOUT).add(&disk, 0..TIB / 4, &mut found);
        assert!(disk.0.get() <= u64::from(EXACT_EXTENTS) + TIB / 4 / GROUP);
        assert!(found.memory_bytes() < 1 << 20, "{}", found.memory_bytes());
        let exact = u64::from(EXACT_EXTENTS);
        assert!((0..2 * exact).step_by(2).all(|page| found.contains(page)));
        let rest = found.next_run(2 * exact);
        assert_eq!(rest, Some((2 * exact, TIB / 4 - 2 * exact)));
    }

    #[test]
    fn what_was_not_searched_in_time_counts_as_data() {
        let mut found = set(&[]);
        Search::new(Duration::ZERO).add(&set(&[]), 7..TIB, &mut found);
        assert_eq!(found, set(&[(7, TIB - 7)]));
    }

    #[test]
    fn a_discard_of_the_whole_disk_sends_what_was_sent_before_and_what_is_data_again() {
        let mut sent = SentExtents::new(15 * TIB);
        sent.find_data(&set(&[(TIB, 1000)]), 0);
        let written = set(&[(2 * TIB, 1)]);
        let disk = set(&[(TIB, 1000), (2 * TIB, 1)]);
        assert_eq!(sent.select(&disk, written.clone()), written);
        // The guest discards everything, and then writes to a new place.
        let (all, disk) = (set(&[(0, 15 * TIB)]), set(&[(3 * TIB, 5)]));
        let expected = set(&[(TIB, 1000), (2 * TIB, GROUP), (3 * TIB, 5)]);
        assert_eq!(sent.select(&disk, all.clone()), expected);
        assert!(sent.select(&set(&[]), all).contains_all(&expected));
    }
}
