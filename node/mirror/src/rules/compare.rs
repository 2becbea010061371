//! Compares the primary with a replica, for a resync or a scrub (REP-07).
//!
//! A digest describes the replica at its place in the stream, and is compared with the primary as it is later. That is safe: the
//! writes in between reach both, and applying them twice gives the same result as applying them once. A resync holds back the
//! writes that it has yet to compare, so that they are sent only once.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;

use super::digests::{EMPTY, contribution};
use super::sparse::SparseChunk;
use super::{Change, Medium, Regions, Replica, Response};

/// The most chunks that are requested and not compared yet.
const WINDOW: usize = 4;

pub(super) fn digest(block: &[u8], seed: u64) -> u128 {
    xxhash_rust::xxh3::xxh3_128_with_seed(block, seed)
}

pub(super) const fn overlap(one: &Range<u64>, other: &Range<u64>) -> bool {
    one.start < other.end && other.start < one.end
}

/// One pass over a set of regions.
#[derive(Debug)]
pub(super) struct Pass {
    regions: Regions,
    size: u64,
    /// Everything before this offset was requested or skipped.
    cursor: u64,
    /// The end of the furthest write that was sent. Before it, a reported hole may be out of date.
    sent_end: u64,
    spans: VecDeque<Span>,
    /// Whether it ends with the spans that were requested. Only a scrub may end early.
    pub(super) is_canceled: bool,
    /// Whether it only confirms the readings for new digests (DIG-03).
    pub(super) is_recording: bool,
    /// What the primary's blocks so far contribute to the regions from `summed` on.
    sums: BTreeMap<u64, u64>,
    summed: u64,
}

/// A range that was requested.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) range: Range<u64>,
    /// `None` until the response has arrived, and empty if the replica has only zeros.
    digests: Option<Vec<u128>>,
    /// Whether the guest has written here since the request. A difference is no sign of damage then.
    pub(super) was_written: bool,
}

/// The result of comparing the start of a span.
#[derive(Debug)]
pub(super) struct Difference {
    /// What was read. Before it, both replicas have only zeros.
    pub(super) read: Range<u64>,
    /// Its size without the primary's holes.
    pub(super) data_bytes: u64,
    pub(super) repairs: Vec<Change>,
    /// If they were requested, the regions that it is in, and what it contributes to their digests.
    pub(super) sums: BTreeMap<u64, u64>,
}

impl Pass {
    pub(super) const fn new(regions: Regions, size: u64) -> Self {
        Self {
            regions,
            size,
            cursor: 0,
            sent_end: 0,
            spans: VecDeque::new(),
            is_canceled: false,
            is_recording: false,
            sums: BTreeMap::new(),
            summed: 0,
        }
    }

    /// Also covers what the volume has gained, up to `size`.
    pub(super) fn grow<M: Medium>(&mut self, size: u64) {
        self.regions
            .insert(Replica::<M>::regions_of(&(self.size..size)));
        // Skipping the last region takes the cursor past the end.
        (self.cursor, self.size) = (self.cursor.min(self.size), size);
        // That region may have been skipped, although it is in the set now.
        self.sent_end = self.sent_end.max(self.cursor);
    }

    /// The offset of the next chunk to request.
    pub(super) fn next_request<M: Medium>(&mut self) -> Option<u64> {
        // In a hole, the next response may cover much more than a chunk.
        let is_in_hole = self.spans.front().is_some_and(Span::is_hole);
        if self.is_canceled || self.spans.len() >= if is_in_hole { 2 } else { WINDOW } {
            return None;
        }
        while self.cursor < self.size && !self.regions.contains(self.cursor / M::REGION_BYTES) {
            self.cursor = (self.cursor + 1).next_multiple_of(M::REGION_BYTES);
        }
        let offset = Some(self.cursor).filter(|offset| *offset < self.size)?;
        self.cursor = (offset + M::CHUNK_BYTES).min(self.size);
        self.spans.push_back(Span {
            range: offset..self.cursor,
            digests: None,
            was_written: false,
        });
        Some(offset)
    }

    /// Takes the response to the oldest request. `None` if it does not fit.
    pub(super) fn receive<M: Medium>(&mut self, response: Response) -> Option<()> {
        let span = self.spans.iter_mut().find(|span| span.digests.is_none())?;
        let blocks = (span.range.end - span.range.start).div_ceil(M::BLOCK_BYTES);
        match response {
            Response::Digests(digests) if digests.len() as u64 == blocks => {
                span.digests = Some(digests);
            }
            Response::Hole(end) if (span.range.end..=self.size).contains(&end) => {
                span.digests = Some(Vec::new());
                let end = if end == self.size {
                    end
                } else {
                    end - end % M::CHUNK_BYTES
                };
                if end > self.cursor {
                    // Writes to this range were not tracked since the request.
                    self.spans.push_back(Span {
                        range: self.cursor..end,
                        digests: Some(Vec::new()),
                        was_written: true,
                    });
                    self.cursor = end;
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// Whether the pass has yet to compare all of `range`. Sending a write there would transfer it twice, and split a hole.
    pub(super) fn will_cover<M: Medium>(&self, range: &Range<u64>) -> bool {
        range.start >= self.compared().max(self.sent_end)
            && (range.start / M::REGION_BYTES..range.end.div_ceil(M::REGION_BYTES))
                .all(|region| self.regions.contains(region))
    }

    pub(super) fn note_write(&mut self, range: &Range<u64>) {
        self.sent_end = self.sent_end.max(range.end);
        self.spans
            .iter_mut()
            .for_each(|span| span.was_written |= overlap(&span.range, range));
    }

    /// The next span, if it can be compared.
    pub(super) fn ready(&self) -> Option<&Span> {
        self.spans.front().filter(|span| span.digests.is_some())
    }

    /// Records that the next span was compared up to `end`.
    pub(super) fn advance(&mut self, end: u64) {
        self.spans.pop_front_if(|span| {
            span.range.start = end;
            span.range.is_empty()
        });
    }

    /// Adds the sums of a comparison. Returns the regions that the pass has finished since the last call, with the digests of
    /// what it has read there.
    pub(super) fn add_sums<M: Medium>(
        &mut self,
        sums: &BTreeMap<u64, u64>,
    ) -> impl Iterator<Item = (u64, u64)> {
        for (region, sum) in sums {
            *self.sums.entry(*region).or_default() ^= sum;
        }
        let end = match self.compared() < self.size {
            true => self.compared() / M::REGION_BYTES,
            false => self.size.div_ceil(M::REGION_BYTES),
        };
        let finished = std::mem::replace(&mut self.summed, end)..end;
        let (regions, sums) = (&self.regions, &mut self.sums);
        finished
            .filter(|region| regions.contains(*region))
            .map(|region| (region, EMPTY ^ sums.remove(&region).unwrap_or(0)))
    }

    /// Skips spans in which neither side has data. The caller excludes writes, or a guest that appends would always stay ahead.
    pub(super) fn skip_hole<M: Medium>(&mut self, primary: &M) {
        let is_empty = |span: &mut Span| {
            span.is_hole() && primary.next_data(span.range.start) >= span.range.end
        };
        while self.spans.pop_front_if(is_empty).is_some() {}
    }

    /// Everything before this offset was compared or skipped.
    pub(super) fn compared(&self) -> u64 {
        self.spans
            .front()
            .map_or(self.cursor, |span| span.range.start)
    }

    pub(super) fn is_finished(&self) -> bool {
        (self.is_canceled || self.cursor >= self.size) && self.spans.is_empty()
    }

    pub(super) fn percent<M: Medium>(&self) -> u8 {
        let below = |offset: u64| {
            let (region, rest) = (offset / M::REGION_BYTES, offset % M::REGION_BYTES);
            self.regions.count_below(region) * M::REGION_BYTES
                + rest * u64::from(self.regions.contains(region))
        };
        (below(self.compared()) * 100 / below(self.size).max(1)).min(99) as u8
    }
}

impl Span {
    pub(super) fn is_hole(&self) -> bool {
        self.digests.as_ref().is_some_and(Vec::is_empty)
    }

    /// Compares the primary with the replica. Of a hole, it reads only the first `limit` bytes of the primary's data.
    pub(super) fn compare<M: Medium>(
        &self,
        primary: &M,
        seed: u64,
        limit: u64,
        needs_sums: bool,
    ) -> io::Result<Difference> {
        let mut read = self.range.clone();
        if self.is_hole() {
            let data = primary.next_data(read.start);
            if data >= read.end {
                return Ok(Difference {
                    read: read.end..read.end,
                    data_bytes: 0,
                    repairs: Vec::new(),
                    sums: BTreeMap::new(),
                });
            }
            read.start = data - data % M::BLOCK_BYTES;
            read.end = read.end.min(
                read.start
                    + limit
                        .clamp(1, M::CHUNK_BYTES)
                        .next_multiple_of(M::BLOCK_BYTES),
            );
        }
        let data = SparseChunk::read(primary, &read)?;
        let mut digests = self.digests.iter().flatten().zip(data.digests(seed));
        let mut runs: Vec<(Range<usize>, bool)> = Vec::new();
        let mut sums = BTreeMap::new();
        for (block, content) in data.blocks() {
            if let Some(content) = content.filter(|_| needs_sums) {
                let offset = read.start + block.start as u64;
                *sums.entry(offset / M::REGION_BYTES).or_default() ^=
                    contribution::<M>(offset, content);
            }
            let (start, is_zero) = (block.start, content.is_none());
            if digests
                .next()
                .map_or(is_zero, |(theirs, own)| *theirs == own)
            {
                continue;
            }
            match runs.last_mut() {
                Some((run, was_zero)) if run.end == start && *was_zero == is_zero => {
                    run.end += block.len();
                }
                _ => runs.push((block, is_zero)),
            }
        }
        let repairs = runs.into_iter().map(|(run, is_zero)| {
            let offset = read.start + run.start as u64;
            match is_zero {
                true => Change::Zero(offset..offset + run.len() as u64),
                false => Change::Write(offset, data.content(&run)),
            }
        });
        Ok(Difference {
            repairs: repairs.collect(),
            data_bytes: data.read_bytes(),
            sums,
            read,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::LockedFiles;

    #[test]
    fn a_write_into_the_uncopied_part_of_an_empty_replica_is_sent_only_by_the_copy() {
        let chunk = LockedFiles::CHUNK_BYTES;
        let mut pass = Pass::new(Regions::full(1), 16 * chunk);
        pass.next_request::<LockedFiles>();
        pass.receive::<LockedFiles>(Response::Hole(16 * chunk))
            .unwrap();
        pass.advance(chunk);
        assert!(!pass.will_cover::<LockedFiles>(&(0..512)));
        assert!(pass.will_cover::<LockedFiles>(&(chunk..chunk + 512)));
    }

    /// The response in flight may claim a hole there, and zeros in the primary would match it.
    #[test]
    fn a_change_is_not_skipped_where_an_earlier_write_was_sent() {
        let chunk = LockedFiles::CHUNK_BYTES;
        let mut pass = Pass::new(Regions::full(1), 16 * chunk);
        assert_eq!(pass.next_request::<LockedFiles>(), Some(0));
        let ahead = chunk..chunk + 512;
        assert!(pass.will_cover::<LockedFiles>(&ahead));
        pass.note_write(&(chunk - 512..ahead.end));
        assert!(!pass.will_cover::<LockedFiles>(&ahead));
    }
}
