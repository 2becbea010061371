//! A set of regions, as a bitmap.

use std::ops::Range;

/// A set of region numbers: one bit each, lowest bit first. Missing bytes are zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Regions(pub Vec<u8>);

impl Regions {
    /// A set with at least the first `count` regions.
    #[must_use]
    pub fn full(count: u64) -> Self {
        Self(vec![0xff; count.div_ceil(8) as usize])
    }

    /// Whether the set has this region.
    #[must_use]
    pub fn contains(&self, region: u64) -> bool {
        self.0
            .get((region / 8) as usize)
            .is_some_and(|byte| byte >> (region % 8) & 1 == 1)
    }

    pub(super) fn insert(&mut self, regions: Range<u64>) {
        self.0
            .resize(self.0.len().max(regions.end.div_ceil(8) as usize), 0);
        for region in regions {
            self.0[(region / 8) as usize] |= 1 << (region % 8);
        }
    }

    pub(super) fn extend(&mut self, runs: &[Range<u64>]) {
        for run in runs {
            self.insert(run.clone());
        }
    }

    pub(super) fn covers(&self, regions: &Range<u64>) -> bool {
        regions.clone().all(|region| self.contains(region))
    }

    /// The runs of consecutive regions, in ascending order.
    pub(super) fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        let mut end = 0;
        std::iter::from_fn(move || {
            let start = self.find(end, true)?;
            end = self.find(start, false).unwrap_or(self.0.len() as u64 * 8);
            Some(start..end)
        })
    }

    /// The first region from `start` on whose bit has this value.
    fn find(&self, start: u64, value: bool) -> Option<u64> {
        let other = if value { 0 } else { 0xff };
        (start / 8..self.0.len() as u64)
            .filter(|index| self.0[*index as usize] != other)
            .flat_map(|index| (index * 8).max(start)..index * 8 + 8)
            .find(|region| self.contains(*region) == value)
    }

    pub(super) fn union(&mut self, other: &Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0
            .iter_mut()
            .zip(&other.0)
            .for_each(|(own, other)| *own |= other);
    }

    pub(super) fn intersect(&mut self, other: &Self) {
        self.0
            .iter_mut()
            .zip(other.padded())
            .for_each(|(own, other)| *own &= other);
    }

    pub(super) fn is_subset(&self, other: &Self) -> bool {
        self.0
            .iter()
            .zip(other.padded())
            .all(|(own, other)| own & !other == 0)
    }

    /// The number of regions below `end`.
    pub(super) fn count_below(&self, end: u64) -> u64 {
        let whole: u64 = self
            .0
            .iter()
            .take((end / 8) as usize)
            .map(|byte| u64::from(byte.count_ones()))
            .sum();
        whole
            + (end / 8 * 8..end)
                .filter(|region| self.contains(*region))
                .count() as u64
    }

    fn padded(&self) -> impl Iterator<Item = u8> {
        self.0.iter().copied().chain(std::iter::repeat(0))
    }
}
