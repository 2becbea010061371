//! A set of bytes of a volume.

use std::collections::BTreeMap;
use std::ops::Range;

/// The end of each range, by its start. No two touch.
#[derive(Debug, Default)]
pub(super) struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn first(&self) -> Option<Range<u64>> {
        self.0.first_key_value().map(|(start, end)| *start..*end)
    }

    /// The parts of the set that are in `range`, in ascending order.
    pub(super) fn within(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let clip = |found: Range<u64>| found.start.max(range.start)..found.end.min(range.end);
        let parts = self.touching(range).into_iter().rev().map(clip);
        parts.filter(|part| !part.is_empty()).collect()
    }

    pub(super) fn insert(&mut self, mut range: Range<u64>) {
        for found in self.touching(&range) {
            self.0.remove(&found.start);
            range = range.start.min(found.start)..range.end.max(found.end);
        }
        self.0.insert(range.start, range.end);
    }

    pub(super) fn remove(&mut self, range: &Range<u64>) {
        for found in self.touching(range) {
            self.0.remove(&found.start);
            let rest = [found.start..range.start, range.end..found.end];
            let rest = rest.into_iter().filter(|part| !part.is_empty());
            self.0.extend(rest.map(|part| (part.start, part.end)));
        }
    }

    /// In descending order.
    fn touching(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let before = self.0.range(..=range.end).rev();
        let found = before.take_while(|(_, end)| **end >= range.start);
        found.map(|(start, end)| *start..*end).collect()
    }
}

#[cfg(test)]
mod tests {
    use godwit_control_plane::workload::Random;

    use super::*;

    #[test]
    fn the_set_equals_a_bitmap_with_the_same_changes() {
        let (mut random, mut set, mut bits) = (Random::new(1), Ranges::default(), [false; 64]);
        for _ in 0..2000 {
            let start = random.below(56);
            let (range, is_set) = (start..start + 1 + random.below(8), random.one_in(2));
            bits[range.start as usize..range.end as usize].fill(is_set);
            match is_set {
                true => set.insert(range),
                false => set.remove(&range),
            }
            let found: Vec<_> = set.within(&(start..64)).into_iter().flatten().collect();
            let expected: Vec<_> = (start..64).filter(|at| bits[*at as usize]).collect();
            assert_eq!(found, expected);
            assert_eq!(
                set.len(),
                bits.split(|bit| !bit).filter(|run| !run.is_empty()).count()
            );
        }
    }
}
