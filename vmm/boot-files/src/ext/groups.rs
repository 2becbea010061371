//! Locates block group descriptors.
//!
//! They form one table after the superblock. With `meta_bg`, which online growth enables when that table is full, each
//! further block of descriptors is at the start of the first group that it describes.

use super::{SUPERBLOCK, damaged};
use crate::BootFilesError;
use crate::disk::{le16, le32};

const COMPAT_SPARSE_SUPER2: u32 = 0x200;
const INCOMPAT_META_BG: u32 = 0x10;
const RO_COMPAT_SPARSE_SUPER: u32 = 0x1;

pub(super) struct Descriptors {
    size_bytes: u64,
    per_block: u64,
    table_block: u64,
    /// The number of descriptor blocks in the table.
    table_blocks: u64,
    first_data_block: u64,
    blocks_per_group: u64,
    backups: Backups,
}

/// The groups that start with a backup of the superblock.
enum Backups {
    All,
    /// Powers of 3, 5 and 7.
    Sparse,
    Listed([u64; 2]),
}

impl Descriptors {
    pub(super) fn new(sb: &[u8], block_size: u64, is_64bit: bool) -> Result<Self, BootFilesError> {
        let field = |offset| u64::from(le32(sb, offset));
        let size_bytes = match is_64bit {
            true => u64::from(le16(sb, 0xfe)).max(64),
            false => 32,
        };
        if size_bytes > block_size {
            return damaged("invalid group descriptor size");
        }
        Ok(Self {
            size_bytes,
            per_block: block_size / size_bytes,
            table_block: SUPERBLOCK / block_size + 1,
            table_blocks: match le32(sb, 0x60) & INCOMPAT_META_BG {
                0 => u64::MAX,
                // The first block follows the superblock in both layouts.
                _ => field(0x104).max(1),
            },
            first_data_block: field(0x14),
            blocks_per_group: field(0x20),
            backups: if le32(sb, 0x5c) & COMPAT_SPARSE_SUPER2 != 0 {
                Backups::Listed([field(0x24c), field(0x250)])
            } else if le32(sb, 0x64) & RO_COMPAT_SPARSE_SUPER != 0 {
                Backups::Sparse
            } else {
                Backups::All
            },
        })
    }

    /// The block that holds the descriptor of `group`, and the descriptor's offset in it.
    pub(super) fn locate(&self, group: u64) -> (u64, u64) {
        let (index, within) = (group / self.per_block, group % self.per_block);
        let offset = within * self.size_bytes;
        if index < self.table_blocks {
            return (self.table_block + index, offset);
        }
        let first = group - within;
        let has_backup = match self.backups {
            Backups::All => true,
            Backups::Sparse => [3_u64, 5, 7]
                .iter()
                .any(|base| base.pow(first.ilog(*base)) == first),
            Backups::Listed(groups) => groups.contains(&first),
        };
        let start = first.saturating_mul(self.blocks_per_group);
        (
            start.saturating_add(self.first_data_block + u64::from(has_backup)),
            offset,
        )
    }
}
