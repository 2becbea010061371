//! Keeps a little space in each local pool, so that a VM can migrate away from a full one: that needs a new metadata file.
//!
//! The space is allocated past the end of the pool's marker, where no listing or backup sees it.

use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{FallocateFlags, fallocate};

use crate::directory::Directory;
use crate::pools::MARKER;

/// Enough for 64 volumes of up to 512 GiB.
const RESERVE_BYTES: u64 = 512 << 10;
const STEP_BYTES: u64 = 8 << 10;

/// Reserves as much as the file system allows.
pub(crate) fn fill(pool: &Directory) {
    let Ok(marker) = pool.open_existing(MARKER) else {
        return;
    };
    if marker
        .metadata()
        .is_ok_and(|found| found.blocks() * 512 < RESERVE_BYTES)
    {
        let mut offsets = (0..RESERVE_BYTES).step_by(STEP_BYTES as usize);
        // The next probe of the pool tries again.
        let _ = offsets.try_for_each(|offset| {
            fallocate(&marker, FallocateFlags::KEEP_SIZE, offset, STEP_BYTES)
        });
    }
}

/// Replaces a small file, from the reserve if the pool is full.
pub(crate) fn write(pool: &Directory, name: &str, bytes: &[u8]) -> io::Result<()> {
    match pool.replace(name, bytes) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
            ) =>
        {
            let marker = pool.open_existing(MARKER)?;
            marker.set_len(marker.metadata()?.len())?;
            let written = pool.replace(name, bytes);
            fill(pool);
            written
        }
        written => written,
    }
}
