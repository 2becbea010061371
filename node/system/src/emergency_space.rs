//! The space that the daemon keeps allocated in a local pool, and releases for a moment when it must create a file in a full one
//! (POOL-08). A VM that is paused for lack of space must not take it meanwhile.

use std::fs::File;

use rustix::fs::{StatFs, fstatfs};

/// Enough for the metadata of 64 volumes of up to 512 GiB.
pub const MIN_BYTES: u64 = 512 << 10;
/// Enough for a clone with about a million extents.
const MAX_BYTES: u64 = 32 << 20;
/// XFS and Btrfs, on which a rollback needs no more than that.
const SHARING_FILE_SYSTEMS: [u32; 2] = [0x5846_5342, 0x9123_683e];

/// Its size on the file system of `file`.
#[must_use]
pub fn bytes(file: &File) -> u64 {
    fstatfs(file)
        .ok()
        .as_ref()
        .and_then(for_clones)
        .unwrap_or(MIN_BYTES)
}

/// Whether the free space of the file system of `file` may be only the released emergency space.
#[must_use]
pub fn is_all_that_is_free(file: &File) -> bool {
    fstatfs(file).is_ok_and(|found| {
        let free = found.f_bavail.saturating_mul(found.f_bsize as u64);
        for_clones(&found).is_some_and(|bytes| free < bytes + bytes / 2)
    })
}

fn for_clones(found: &StatFs) -> Option<u64> {
    let total = found.f_blocks.saturating_mul(found.f_bsize as u64);
    SHARING_FILE_SYSTEMS
        .contains(&(found.f_type as u32))
        .then(|| (total / 100).clamp(MIN_BYTES, MAX_BYTES))
}
