//! Completes a growth that a power cut has kept from the primary superblock (POOL-04).
//!
//! XFS checks the blocks in its journal against the size in that superblock, and so may be unable to replay the very record that
//! has the new size. It writes the secondary superblocks in place once the growth is committed, which makes them the evidence.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use super::allocate::XFS_BLOCK_BYTES;

// The fields of `struct xfs_dsb`. All are in its first 512 bytes, so their update cannot be torn.
const BLOCKS: Range<usize> = 8..16;
const UUID: Range<usize> = 32..48;
const GROUP_BLOCKS: Range<usize> = 84..88;
const GROUPS: Range<usize> = 88..92;
const CHECKSUM: Range<usize> = 224..228;

/// One sector of a pool's file system.
struct Superblock([u8; 4096]);

impl Superblock {
    /// `None` if it is damaged.
    fn read(file: &File, block: u64) -> io::Result<Option<Self>> {
        let mut found = Self([0; _]);
        file.read_exact_at(&mut found.0, block * XFS_BLOCK_BYTES)?;
        let stored = found.number(CHECKSUM);
        found.update_checksum();
        Ok((found.0.starts_with(b"XFSB") && found.number(CHECKSUM) == stored).then_some(found))
    }

    fn number(&self, field: Range<usize>) -> u64 {
        self.0[field]
            .iter()
            .fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }

    fn update_checksum(&mut self) {
        self.0[CHECKSUM].fill(0);
        let checksum = crc32c::crc32c(&self.0);
        self.0[CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
    }
}

/// Copies a larger size from the first secondary superblock of `file`, which `device` has. Returns whether there was one.
pub(super) fn complete_growth(file: &File, device: &Path) -> io::Result<bool> {
    // Excludes a mount in any namespace.
    let _claim = rustix::fs::open(device, OFlags::EXCL | OFlags::CLOEXEC, Mode::empty())?;
    let Some(mut primary) = Superblock::read(file, 0)? else {
        return Ok(false);
    };
    let file_blocks = file.metadata()?.len() / XFS_BLOCK_BYTES;
    let grown = Superblock::read(file, primary.number(GROUP_BLOCKS))?.filter(|secondary| {
        secondary.0[UUID] == primary.0[UUID]
            && secondary.number(BLOCKS) > primary.number(BLOCKS)
            && secondary.number(BLOCKS) <= file_blocks
    });
    let Some(grown) = grown else {
        return Ok(false);
    };
    for field in [BLOCKS, GROUPS] {
        primary.0[field.clone()].copy_from_slice(&grown.0[field]);
    }
    primary.update_checksum();
    file.write_all_at(&primary.0, 0)?;
    file.sync_data().map(|()| true)
}
