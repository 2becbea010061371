//! Sends a file's cached pages to its device, without the cache flush that makes a sync slow.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// The magic numbers of ext4 and XFS, which overwrite an unshared block without any change of their own structures.
const IN_PLACE: [u32; 2] = [0xef53, 0x5846_5342];

/// Whether overwritten, unshared blocks of `file` are durable after [`finish`] and a sync of `other`.
#[must_use]
pub fn is_covered_by_sync(file: &File, other: &File) -> bool {
    matches!((file.metadata(), other.metadata()), (Ok(one), Ok(other)) if one.dev() == other.dev())
        && rustix::fs::fstatfs(file).is_ok_and(|found| IN_PLACE.contains(&(found.f_type as u32)))
}

/// Starts to write the first `bytes`, or everything if that is 0. The next [`finish`] or sync reports errors.
pub fn start(file: &File, bytes: u64) {
    let _ = sync_file_range(file, bytes, libc::SYNC_FILE_RANGE_WRITE);
}

/// Waits until the device has accepted the first `bytes`.
///
/// # Errors
/// A write to any part of the file has failed. A later sync does not report that again.
pub fn finish(file: &File, bytes: u64) -> io::Result<()> {
    let waits = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_file_range(file, bytes, libc::SYNC_FILE_RANGE_WRITE | waits)
}

fn sync_file_range(file: &File, bytes: u64, flags: u32) -> io::Result<()> {
    // SAFETY: The call takes no pointers, and `file` keeps the descriptor open.
    match unsafe { libc::sync_file_range(file.as_raw_fd(), 0, bytes.cast_signed(), flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Frees the cached pages of a range that are clean, so that the next read is from the disk.
pub fn evict(file: &File, range: &std::ops::Range<u64>) {
    let length = std::num::NonZeroU64::new(range.end - range.start);
    // This is only a hint.
    let _ = rustix::fs::fadvise(file, range.start, length, rustix::fs::Advice::DontNeed);
}
