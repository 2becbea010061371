//! Reads a chunk without its holes, so that comparing scattered blocks costs about their size (REP-22).

use std::io;
use std::ops::Range;

use bytes::Bytes;

use super::Medium;
use super::compare::digest;

const ZEROS: [u8; 4096] = [0; 4096];

/// The content of a range. Offsets count from its start.
pub(super) struct SparseChunk {
    length: usize,
    block_bytes: usize,
    /// Runs of whole blocks with their offsets, in ascending order. A hole separates any two.
    extents: Vec<(usize, Bytes)>,
}

impl SparseChunk {
    pub(super) fn read<M: Medium>(medium: &M, range: &Range<u64>) -> io::Result<Self> {
        let length = range.end - range.start;
        let (mut extents, mut end) = (Vec::<Range<u64>>::new(), 0);
        while end < length {
            let data = medium.next_data(range.start + end) - range.start;
            if data >= length {
                break;
            }
            let next = data - data % M::BLOCK_BYTES;
            let continued = extents.pop_if(|last| last.end == next);
            let start = continued.map_or(next, |last| last.start);
            // An extent doubles until it ends in a hole. Seeking that hole could scan the rest of a large file.
            end = (next + (next - start).max(M::BLOCK_BYTES)).min(length);
            extents.push(start..end);
        }
        let extents = extents.into_iter().map(|extent| {
            let data = medium.read(range.start + extent.start..range.start + extent.end)?;
            Ok((extent.start as usize, data))
        });
        Ok(Self {
            length: length as usize,
            block_bytes: M::BLOCK_BYTES as usize,
            extents: extents.collect::<io::Result<_>>()?,
        })
    }

    /// How much was read from the disk.
    pub(super) fn read_bytes(&self) -> u64 {
        self.extents.iter().map(|(_, data)| data.len() as u64).sum()
    }

    /// Each block's range, and its content unless that is zero.
    pub(super) fn blocks(&self) -> impl Iterator<Item = (Range<usize>, Option<&[u8]>)> {
        (0..self.length).step_by(self.block_bytes).map(|start| {
            let block = start..self.length.min(start + self.block_bytes);
            let content = self.locate(&block).map(|(data, part)| &data[part]);
            (block, content.filter(|data| **data != ZEROS[..data.len()]))
        })
    }

    /// Each block's digest.
    pub(super) fn digests(&self, seed: u64) -> impl Iterator<Item = u128> {
        let zero = digest(&ZEROS[..self.block_bytes], seed);
        self.blocks().map(move |(block, content)| match content {
            Some(data) => digest(data, seed),
            None if block.len() == self.block_bytes => zero,
            None => digest(&ZEROS[..block.len()], seed),
        })
    }

    /// The content of a run of blocks, none of which is zero.
    pub(super) fn content(&self, run: &Range<usize>) -> Bytes {
        let (data, part) = self.locate(run).expect("only holes separate extents");
        match part.len() < data.len() / 2 {
            // A short slice would keep the whole extent in memory while it is queued.
            true => data[part].to_vec().into(),
            false => data.slice(part),
        }
    }

    fn locate(&self, run: &Range<usize>) -> Option<(&Bytes, Range<usize>)> {
        let after = self
            .extents
            .partition_point(|(start, _)| *start <= run.start);
        let (start, data) = self.extents[..after].last()?;
        (run.end - start <= data.len()).then(|| (data, run.start - start..run.end - start))
    }
}
