//! Finds the data of local disks, so that a forecast samples it and not their holes (MIG-23).

use std::ops::Range;
use std::time::{Duration, Instant};

use godwit_proto::PageSet;

/// A search records this many extents exactly, in at most 10 MiB. Further ones are rounded to whole groups, which take no
/// memory and bound the number of system calls. The encoder still skips the holes within a group.
const EXACT_EXTENTS: u32 = 16_384;
const GROUP: u64 = PageSet::GROUP_PAGES;

/// After this time a search counts everything that remains as data, because the target hears nothing meanwhile.
pub(super) const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);

/// Where disks have data.
pub(super) trait Extents {
    /// The first extent of data at or after page `from`; never empty.
    fn next_data(&self, from: u64) -> Option<Range<u64>>;
}

/// The pages of `range` that may hold data, in a set of `range.end` pages.
pub(super) fn find_data(disks: &impl Extents, range: Range<u64>, timeout: Duration) -> PageSet {
    let (deadline, mut exact_extents_left) = (Instant::now() + timeout, EXACT_EXTENTS);
    let (mut found, mut from) = (PageSet::empty(range.end), range.start);
    while from < range.end {
        if Instant::now() >= deadline {
            found.insert_run(from, range.end - from);
            break;
        }
        let Some(mut data) = disks.next_data(from).filter(|data| data.start < range.end) else {
            break;
        };
        match exact_extents_left.checked_sub(1) {
            Some(left) => exact_extents_left = left,
            None => data = data.start / GROUP * GROUP..data.end.next_multiple_of(GROUP),
        }
        let (first, end) = (data.start.max(from), data.end.min(range.end));
        found.insert_run(first, end - first);
        from = end;
    }
    found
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
        assert_eq!(find_data(&disk, 512..15 * TIB, NO_TIMEOUT), disk);
    }

    #[test]
    fn a_fragmented_disk_is_searched_with_bounded_calls_and_memory() {
        let disk = Fragmented(Cell::new(0));
        let found = find_data(&disk, 0..TIB / 4, NO_TIMEOUT);
        assert!(disk.0.get() <= u64::from(EXACT_EXTENTS) + TIB / 4 / GROUP);
        assert!(found.memory_bytes() < 1 << 20, "{}", found.memory_bytes());
        let exact = u64::from(EXACT_EXTENTS);
        assert!((0..2 * exact).step_by(2).all(|page| found.contains(page)));
        let rest = found.next_run(2 * exact);
        assert_eq!(rest, Some((2 * exact, TIB / 4 - 2 * exact)));
    }

    #[test]
    fn what_was_not_searched_in_time_counts_as_data() {
        let found = find_data(&set(&[]), 7..15 * TIB, Duration::ZERO);
        assert_eq!(found, set(&[(7, 15 * TIB - 7)]));
    }
}
