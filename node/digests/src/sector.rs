//! A sector has 63 numbers and their checksum, so that damaged digests count as missing, and never look like damaged data.

use godwit_proto::replica_file::SECTOR_BYTES;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The numbers in a sector.
pub const SLOTS: usize = SECTOR_BYTES / 8 - 1;

/// Which of the digests in a replica's metadata are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validity {
    /// None. A process of format version 3 clears marks without erasing digests.
    Nothing,
    /// Those of the regions without a mark.
    Unmarked,
    /// All, because nothing was written since the data had this modification time.
    All(u64),
    /// All, because each was durably erased before its region was written. Those writes are between these modification times.
    Direct(u64, u64),
}

impl Validity {
    /// The state in a sector, which may be missing.
    #[must_use]
    pub const fn from_numbers(numbers: Option<[u64; SLOTS]>) -> Self {
        match numbers {
            Some([1, ..]) => Self::Unmarked,
            Some([2, modified, ..]) => Self::All(modified),
            Some([3, until, since, ..]) => Self::Direct(since, until),
            _ => Self::Nothing,
        }
    }

    /// The first numbers of its sector.
    #[must_use]
    pub const fn numbers(self) -> [u64; 3] {
        match self {
            Self::Nothing => [0, 0, 0],
            Self::Unmarked => [1, 0, 0],
            Self::All(modified) => [2, modified, 0],
            Self::Direct(since, until) => [3, until, since],
        }
    }

    /// Whether data with this modification time was written by no other program.
    #[must_use]
    pub fn explains(self, modified: u64) -> bool {
        match self {
            Self::All(sealed) => modified == sealed,
            Self::Direct(since, until) => (since..=until).contains(&modified),
            Self::Nothing | Self::Unmarked => false,
        }
    }
}

/// The numbers of the sector at `offset` of its file. `None` if it is missing or damaged.
#[must_use]
pub fn decode(sector: &[u8; SECTOR_BYTES], offset: u64) -> Option<[u64; SLOTS]> {
    let number = |slot: usize| u64::from_le_bytes(sector.as_chunks().0[slot]);
    let is_intact = number(SLOTS) == xxh3_64_with_seed(&sector[..SLOTS * 8], offset);
    is_intact.then(|| std::array::from_fn(number))
}

/// The sector for `offset`, with the first [`SLOTS`] of `numbers`, and zeros after them.
#[must_use]
pub fn encode(offset: u64, numbers: &mut dyn Iterator<Item = u64>) -> [u8; SECTOR_BYTES] {
    let mut sector = [0; SECTOR_BYTES];
    let (slots, checksum) = sector.split_at_mut(SLOTS * 8);
    for (slot, number) in slots.as_chunks_mut().0.iter_mut().zip(numbers) {
        *slot = number.to_le_bytes();
    }
    checksum.copy_from_slice(&xxh3_64_with_seed(slots, offset).to_le_bytes());
    sector
}
