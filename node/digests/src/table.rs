//! The digests of one file, and the regions that fail them.

use std::fmt;
use std::fs::File;
use std::ops::Range;

use godwit_holes::HoleProbe;

use crate::{BLOCK_BYTES, EMPTY, NONE, REGION_BYTES, contribution};

/// A digest for each region, or [`NONE`]. Regions past its end have none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table(pub Vec<u64>);

/// Regions that fail their digests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The first one.
    pub first: Range<u64>,
    /// The size of all.
    pub bytes: u64,
}

impl Table {
    /// The digests of `size_bytes` of zeros, to which data can be [added](Self::add).
    #[must_use]
    pub fn of_zeros(size_bytes: u64) -> Self {
        Self(vec![EMPTY; size_bytes.div_ceil(REGION_BYTES) as usize])
    }

    /// The bytes of a region in a file of `size_bytes`.
    #[must_use]
    pub fn range(region: u64, size_bytes: u64) -> Range<u64> {
        (region * REGION_BYTES).min(size_bytes)..((region + 1) * REGION_BYTES).min(size_bytes)
    }

    /// The digest of a region.
    #[must_use]
    pub fn of(&self, region: u64) -> u64 {
        self.0.get(region as usize).copied().unwrap_or(NONE)
    }

    /// Changes the digest of a region.
    pub fn set(&mut self, region: u64, digest: u64) {
        self.0.resize(self.0.len().max(region as usize + 1), NONE);
        self.0[region as usize] = digest;
    }

    /// Accounts for whole blocks that replace zeros. Only the end of the file may be a part of a block. A region for which the
    /// table has no place is ignored.
    pub fn add(&mut self, mut offset: u64, mut data: &[u8]) {
        debug_assert_eq!(offset % BLOCK_BYTES, 0);
        while !data.is_empty() {
            let length = data
                .len()
                .min((REGION_BYTES - offset % REGION_BYTES) as usize);
            if let Some(digest) = self.0.get_mut((offset / REGION_BYTES) as usize) {
                *digest ^= contribution(offset, &data[..length]);
            }
            (offset, data) = (offset + length as u64, &data[length..]);
        }
    }

    /// Keeps only the digests that `other` has too.
    pub fn intersect(&mut self, other: &Self) {
        for (region, digest) in (0..).zip(&mut self.0) {
            if other.of(region) != *digest {
                *digest = NONE;
            }
        }
    }

    /// Follows a file that is extended with zeros. A last block that was partial has another hash once it is padded.
    pub fn extend(&mut self, from_bytes: u64, to_bytes: u64) {
        if to_bytes > from_bytes {
            self.0
                .resize(from_bytes.div_ceil(REGION_BYTES) as usize, NONE);
            if !from_bytes.is_multiple_of(BLOCK_BYTES) {
                self.set(from_bytes / REGION_BYTES, NONE);
            }
            self.0
                .resize(to_bytes.div_ceil(REGION_BYTES) as usize, EMPTY);
        }
    }

    /// The regions that have a digest.
    pub fn regions(&self) -> impl Iterator<Item = u64> {
        let numbered = (0..).zip(&self.0);
        numbered.filter_map(|(region, digest)| (*digest != NONE).then_some(region))
    }

    /// Whether every region of a file of this size has a digest.
    #[must_use]
    pub fn is_complete(&self, size_bytes: u64) -> bool {
        (0..size_bytes.div_ceil(REGION_BYTES)).all(|region| self.of(region) != NONE)
    }

    /// The size of the regions of `file` that have data and a digest, and of those that have data and none.
    #[must_use]
    pub fn coverage(&self, file: &File, size_bytes: u64) -> (u64, u64) {
        let (holes, mut data) = (HoleProbe::of(file), None);
        let (mut covered, mut uncovered) = (0, 0);
        for region in 0..size_bytes.div_ceil(REGION_BYTES) {
            let range = Self::range(region, size_bytes);
            match self.of(region) {
                EMPTY => {}
                NONE => {
                    if data.is_none_or(|offset| offset < range.start) {
                        data = Some(holes.next_data(file, range.start).unwrap_or(u64::MAX));
                    }
                    uncovered += (range.end - range.start) * u64::from(data < Some(range.end));
                }
                _ => covered += range.end - range.start,
            }
        }
        (covered, uncovered)
    }
}

impl Damage {
    /// Adds a region to what was found before.
    pub fn add(found: &mut Option<Self>, region: u64, size_bytes: u64) {
        let range = Table::range(region, size_bytes);
        let bytes = range.end - range.start;
        found
            .get_or_insert(Self {
                first: range,
                bytes: 0,
            })
            .bytes += bytes;
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.first;
        write!(f, "bytes {start} to {}", end.saturating_sub(1))?;
        match self
            .bytes
            .saturating_sub(end - start)
            .div_ceil(REGION_BYTES)
        {
            0 => Ok(()),
            1 => write!(f, ", and in one later region"),
            more => write!(f, ", and in {more} later regions"),
        }
    }
}
