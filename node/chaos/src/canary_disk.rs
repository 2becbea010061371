//! Judges the content of a canary's disk (`vmm/payload/src/logic/block.rs`). Write number `n` goes to block `n % blocks`, so
//! the last write determines what every block must have.

use std::collections::BTreeMap;

use godwit_client::{Client, Part};
use godwit_proto::codes::CodedError;

pub(crate) const BLOCK_BYTES: usize = 4096;
pub(crate) const MAGIC: u64 = 0x676f_6477_6974_0002;
const CHECKSUM_WORD: usize = 4;

/// The writes that a disk has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CanaryDisk {
    /// The number of the write in each block, by the block's index.
    writes: BTreeMap<u64, u64>,
    /// By offset, the index and the checksum of each of those blocks.
    blocks: BTreeMap<u64, (u64, u64)>,
    size_bytes: u64,
    /// The blocks that are neither zero nor a whole write.
    pub torn: u64,
}

impl CanaryDisk {
    /// Reads a volume through the API.
    ///
    /// # Errors
    /// The export fails.
    pub fn export(client: &Client, volume: &str) -> Result<Self, CodedError> {
        client.block_on(async {
            let (mut export, mut disk) = (client.export_volume(volume).await?, Self::default());
            loop {
                match export.next().await? {
                    Part::Data(offset, data) => disk.add(offset, data),
                    Part::End(size_bytes) => return Ok(Self { size_bytes, ..disk }),
                }
            }
        })
    }

    /// Takes whole blocks.
    fn add(&mut self, offset: u64, data: &[u8]) {
        let blocks = (offset..)
            .step_by(BLOCK_BYTES)
            .zip(data.chunks(BLOCK_BYTES));
        for (offset, block) in blocks.filter(|(_, block)| **block != [0; BLOCK_BYTES]) {
            let words = Vec::from_iter(
                block
                    .as_chunks()
                    .0
                    .iter()
                    .map(|word| u64::from_le_bytes(*word)),
            );
            let others = words
                .iter()
                .enumerate()
                .filter(|(index, _)| *index != CHECKSUM_WORD);
            match words[..] {
                [MAGIC, index, number, _, sum, ..]
                    if sum == others.fold(words.len() as u64, |sum, (_, word)| mix(sum ^ word)) =>
                {
                    self.writes.insert(index, number);
                    self.blocks.insert(offset, (index, sum));
                }
                _ => self.torn += 1,
            }
        }
    }

    /// Covers every byte of a disk without torn blocks.
    pub(crate) fn digest(&self) -> u64 {
        self.blocks.iter().fold(
            mix(self.size_bytes) ^ self.torn,
            |digest, (offset, (_, sum))| mix(mix(digest ^ offset) ^ sum),
        )
    }

    /// The number of blocks that are not where the canary has written them.
    pub(crate) fn misplaced(&self, stride: u64) -> u64 {
        self.blocks
            .iter()
            .filter(|(offset, (index, _))| index.checked_mul(stride) != Some(**offset))
            .count() as u64
    }

    /// The number of the last write.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.writes.values().copied().max().unwrap_or(0)
    }

    /// The last write with none missing before it.
    pub(crate) fn complete(&self, blocks: u64) -> u64 {
        let missing = self.missing(blocks).into_iter().min();
        missing.map_or(self.last(), |first| first - 1)
    }

    /// For each of the `blocks` that lacks a write up to the last one, the first such write.
    #[must_use]
    pub fn missing(&self, blocks: u64) -> Vec<u64> {
        let next = |index: u64| {
            self.writes
                .get(&index)
                .map_or(if index == 0 { blocks } else { index }, |number| {
                    number + blocks
                })
        };
        let last = self.last();
        (0..blocks)
            .map(next)
            .filter(|number| *number <= last)
            .collect()
    }
}

/// The number of the write in a block; 0 for one that the canary has not written.
pub(crate) fn write_number(block: &[u8]) -> u64 {
    match block.as_chunks().0 {
        [magic, _, number, ..] if u64::from_le_bytes(*magic) == MAGIC => {
            u64::from_le_bytes(*number)
        }
        _ => 0,
    }
}

fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_block_and_a_torn_one_are_found() {
        let mut disk = CanaryDisk {
            writes: [(0, 8), (1, 9), (2, 2), (3, 7)].into(),
            ..CanaryDisk::default()
        };
        assert_eq!((disk.last(), disk.missing(4)), (9, vec![6]));
        disk.add(0, &[[0; BLOCK_BYTES], [1; BLOCK_BYTES]].concat());
        assert_eq!(disk.torn, 1);
    }
}
