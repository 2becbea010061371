//! Translates offsets in a logical volume to offsets in its physical volumes.

use std::ops::Range;

use super::metadata::Segment;
use super::{Obstacle, PhysicalVolume};
use crate::BootFilesError;
use crate::disk::{Mapping, Region};

/// A logical volume whose extents are all present.
pub(crate) struct LogicalVolume<'a> {
    physical: &'a [PhysicalVolume<'a>],
    /// Not empty. The indexes of the stripes refer to `physical`.
    segments: Vec<Segment>,
}

impl<'a> LogicalVolume<'a> {
    /// `members` has the index in `physical` of each member of the group.
    pub(super) fn new(
        physical: &'a [PhysicalVolume<'a>],
        members: &[Result<usize, Obstacle>],
        mut segments: Vec<Segment>,
    ) -> Result<Self, Obstacle> {
        for (index, range) in segments.iter_mut().flat_map(|it| &mut it.stripes) {
            *index = members[*index].clone()?;
            if range.end > physical[*index].region.size() {
                return Err(Obstacle::Damaged("extents exceed the physical volume"));
            }
        }
        Ok(Self { physical, segments })
    }

    /// Its content.
    pub(crate) fn region(&self) -> Region<'_> {
        let size = self.segments.last().map_or(0, |last| last.range.end);
        self.physical[self.first_physical()]
            .region
            .mapped(self, size)
    }

    /// The index of the physical volume that has its first extent.
    pub(crate) fn first_physical(&self) -> usize {
        self.segments[0].stripes[0].0
    }

    /// The ranges that it occupies, with the indexes of their physical volumes.
    pub(crate) fn extents(&self) -> impl Iterator<Item = &(usize, Range<u64>)> {
        self.segments.iter().flat_map(|segment| &segment.stripes)
    }

    /// The segments that overlap `range`, each with the overlap relative to its start.
    fn split(&self, range: Range<u64>) -> impl Iterator<Item = (&Segment, Range<u64>)> {
        let Range { start, end } = range;
        let first = self.segments.partition_point(|it| it.range.end <= start);
        self.segments[first..]
            .iter()
            .take_while(move |it| it.range.start < end)
            .map(move |it| {
                let base = it.range.start;
                (it, start.max(base) - base..end.min(it.range.end) - base)
            })
    }
}

impl Mapping for LogicalVolume<'_> {
    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<(), BootFilesError> {
        let mut rest = buffer;
        for (segment, mut part) in self.split(offset..offset + rest.len() as u64) {
            let (chunk_bytes, count) = (segment.chunk_bytes, segment.stripes.len() as u64);
            while !part.is_empty() {
                let (chunk, within) = (part.start / chunk_bytes, part.start % chunk_bytes);
                let (index, stripe) = &segment.stripes[(chunk % count) as usize];
                let length = (chunk_bytes - within).min(part.end - part.start);
                let (now, later) = rest.split_at_mut(length as usize);
                let at = stripe.start + chunk / count * chunk_bytes + within;
                self.physical[*index]
                    .region
                    .read("logical volume", at, now)?;
                (part.start, rest) = (part.start + length, later);
            }
        }
        Ok(())
    }

    fn is_lost(&self, range: Range<u64>) -> bool {
        self.split(range).any(|(segment, part)| {
            let chunk_bytes = segment.chunk_bytes;
            let row_bytes = chunk_bytes * segment.stripes.len() as u64;
            (0..)
                .zip(&segment.stripes)
                .any(|(column, (index, stripe))| {
                    // A stripe's share of any range is contiguous, so the work does not depend on the number of chunks.
                    let position = |offset: u64| {
                        let in_row = (offset % row_bytes).saturating_sub(column * chunk_bytes);
                        stripe.start + offset / row_bytes * chunk_bytes + in_row.min(chunk_bytes)
                    };
                    let share = position(part.start)..position(part.end);
                    self.physical[*index].region.is_lost(share)
                })
        })
    }
}
