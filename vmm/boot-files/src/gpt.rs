//! The GUID partition table (UEFI 2.10, section 5.3). Callers do the reading, because they treat a truncated disk differently.

use crate::disk::{le32, le64};
use crate::tree::uuid_text;

/// The number of entries that partitioning tools create. Further entries are ignored.
const MAX_ENTRIES: u32 = 128;
const MIN_ENTRY_SIZE: u32 = 128;

/// The header, which is in a disk's second sector.
#[derive(Clone, Copy, Debug)]
pub struct Header {
    table_sector: u64,
    entries: u32,
    entry_size: u32,
}

impl Header {
    /// `None` if the signature is missing.
    pub fn parse(bytes: &[u8; 92]) -> Option<Self> {
        bytes.starts_with(b"EFI PART").then(|| Self {
            table_sector: le64(bytes, 72),
            entries: le32(bytes, 80),
            entry_size: le32(bytes, 84),
        })
    }

    pub(crate) fn has_valid_entry_size(self) -> bool {
        (MIN_ENTRY_SIZE..=4096).contains(&self.entry_size)
    }

    /// The byte offset of each entry, which may be past the end of the disk.
    pub fn entry_offsets(self, sector_bytes: u64) -> impl Iterator<Item = u64> {
        let table = self.table_sector.saturating_mul(sector_bytes);
        let size = u64::from(self.entry_size.max(MIN_ENTRY_SIZE));
        (0..self.entries.min(MAX_ENTRIES))
            .map(move |index| table.saturating_add(u64::from(index) * size))
    }
}

/// A partition's first and last sector, from the start of its entry; `None` if the entry is unused.
pub fn partition_sectors(entry: &[u8; 48]) -> Option<(u64, u64)> {
    (entry[..16] != [0; 16]).then(|| (le64(entry, 32), le64(entry, 40)))
}

/// A partition's unique GUID as text. Its first three fields are little-endian (UEFI 2.10, appendix A).
pub(crate) fn partition_uuid(entry: &[u8; 48]) -> String {
    const ORDER: [usize; 16] = [3, 2, 1, 0, 5, 4, 7, 6, 8, 9, 10, 11, 12, 13, 14, 15];
    uuid_text(&ORDER.map(|index| entry[16 + index]))
}
