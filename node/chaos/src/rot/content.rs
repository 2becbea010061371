//! A sparse disk with known content, the damage to its files, and the comparison of its copies.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use godwit_control_plane::workload::Random;
use godwit_proto::replica_file::REGION_BYTES;
use rustix::fs::SeekFrom;

use crate::canary_disk::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;
const DATA_BLOCKS_PER_REGION: u64 = 4;

/// The blocks of a disk that are not zero, by offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    blocks: BTreeMap<u64, Vec<u8>>,
    pub(super) size_bytes: u64,
}

impl Content {
    pub(super) fn random(random: &mut Random, regions: u64) -> Self {
        let mut blocks = BTreeMap::new();
        for index in 0..regions * DATA_BLOCKS_PER_REGION {
            let start = index / DATA_BLOCKS_PER_REGION * REGION_BYTES;
            let data = (0..BLOCK).map(|_| random.below(256) as u8).collect();
            blocks.insert(start + random.below(REGION_BYTES / BLOCK) * BLOCK, data);
        }
        Self {
            blocks,
            size_bytes: regions * REGION_BYTES,
        }
    }

    pub(super) fn of_file(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut found = Self {
            size_bytes: file.metadata()?.len(),
            ..Self::default()
        };
        let (mut next, mut buffer) = (0, vec![0; 1 << 20]);
        loop {
            let offset = match rustix::fs::seek(&file, SeekFrom::Data(next)) {
                Ok(offset) => offset - offset % BLOCK,
                Err(rustix::io::Errno::NXIO) => return Ok(found),
                Err(error) => return Err(error.into()),
            };
            let length = (found.size_bytes - offset).min(buffer.len() as u64);
            file.read_exact_at(&mut buffer[..length as usize], offset)?;
            found.add(offset, &buffer[..length as usize]);
            next = offset + length;
        }
    }

    /// Takes whole blocks.
    pub(super) fn add(&mut self, offset: u64, data: &[u8]) {
        let blocks = (offset..)
            .step_by(BLOCK_BYTES)
            .zip(data.chunks(BLOCK_BYTES));
        let blocks = blocks.filter(|(_, block)| **block != [0; BLOCK_BYTES]);
        self.blocks
            .extend(blocks.map(|(offset, block)| (offset, block.into())));
    }

    /// The offset of the first block in which the two differ.
    pub(super) fn first_difference(&self, other: &Self) -> Option<u64> {
        let offsets = self.blocks.keys().chain(other.blocks.keys());
        let differing =
            offsets.filter(|offset| self.blocks.get(offset) != other.blocks.get(offset));
        let end =
            (self.size_bytes != other.size_bytes).then_some(self.size_bytes.min(other.size_bytes));
        differing.copied().chain(end).min()
    }

    /// The offset of one byte in each region, so that finding one does not excuse missing another. A quarter are in holes.
    pub(super) fn choose_bytes(&self, random: &mut Random) -> Vec<u64> {
        let choose = |start: u64| {
            let with_data = Vec::from_iter(self.blocks.range(start..start + REGION_BYTES));
            match random.below(4) {
                0 => start + random.below(REGION_BYTES),
                _ => {
                    with_data[random.below(with_data.len() as u64) as usize].0 + random.below(BLOCK)
                }
            }
        };
        (0..self.size_bytes)
            .step_by(REGION_BYTES as usize)
            .map(choose)
            .collect()
    }

    /// All of its bytes.
    pub(super) fn reader(&self) -> impl Read + Send + 'static {
        let (mut reader, mut position): (Box<dyn Read + Send>, _) = (Box::new(io::empty()), 0);
        for (offset, block) in &self.blocks {
            let zeros = io::repeat(0).take(offset - position);
            reader = Box::new(reader.chain(zeros).chain(io::Cursor::new(block.clone())));
            position = offset + BLOCK;
        }
        reader.chain(io::repeat(0).take(self.size_bytes - position))
    }
}

/// Inverts a bit at each offset, as a failing disk would: the file's status stays as it is.
pub(super) fn invert_bits(path: &Path, offsets: &[u64]) -> io::Result<()> {
    let before = path.metadata()?;
    std::fs::set_permissions(
        path,
        Permissions::from_mode(before.permissions().mode() | 0o200),
    )?;
    let file = File::options().read(true).write(true).open(path)?;
    file.set_permissions(before.permissions())?;
    for offset in offsets {
        let mut byte = [0];
        file.read_exact_at(&mut byte, *offset)?;
        file.write_all_at(&[byte[0] ^ 1], *offset)?;
    }
    file.set_modified(before.modified()?)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_inverted_bit_is_a_difference() {
        let (mut random, file) = (Random::new(1), tempfile::NamedTempFile::new().unwrap());
        let content = Content::random(&mut random, 2);
        io::copy(&mut content.reader(), &mut file.as_file()).unwrap();
        let difference = || {
            Content::of_file(file.path())
                .unwrap()
                .first_difference(&content)
        };
        assert_eq!(difference(), None);
        for offset in content.choose_bytes(&mut random).into_iter().rev() {
            invert_bits(file.path(), &[offset]).unwrap();
            assert_eq!(difference(), Some(offset - offset % BLOCK));
        }
    }
}
