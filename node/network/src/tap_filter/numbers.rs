//! Sets of ports, or of the numbers that end the addresses of VMs.

/// A set of 16-bit numbers, as sorted inclusive ranges that do not touch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Numbers(Vec<(u16, u16)>);

impl Numbers {
    pub(super) fn of(numbers: impl IntoIterator<Item = u16>) -> Self {
        Self::of_ranges(numbers.into_iter().map(|number| (number, number)))
    }

    pub(super) fn of_ranges(ranges: impl IntoIterator<Item = (u16, u16)>) -> Self {
        let mut ranges = Vec::from_iter(ranges.into_iter().filter(|(first, last)| first <= last));
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        Self(ranges)
    }

    pub(super) fn with(&self, more: impl IntoIterator<Item = (u16, u16)>) -> Self {
        Self::of_ranges(self.0.iter().copied().chain(more))
    }

    pub(super) fn ranges(&self) -> &[(u16, u16)] {
        &self.0
    }

    /// The numbers at which membership changes, each with all bits set if members follow, and none otherwise.
    pub(super) fn steps(&self) -> Vec<(u32, u32)> {
        let edges = self
            .0
            .iter()
            .flat_map(|(first, last)| [(u32::from(*first), u32::MAX), (u32::from(*last) + 1, 0)]);
        [(0, 0)].into_iter().chain(edges).collect()
    }

    /// The words of a bitmap, each with its first number. Equal neighbors are merged.
    pub(super) fn words(&self) -> Vec<(u32, u32)> {
        let mut words = Vec::from_iter((0..1 << 16).step_by(32).map(|first| (first, 0)));
        for number in self.0.iter().flat_map(|(first, last)| *first..=*last) {
            words[usize::from(number / 32)].1 |= 1 << (number % 32);
        }
        words.dedup_by_key(|(_, word)| *word);
        words
    }
}
