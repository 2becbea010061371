//! Clones a file that a VM is writing to. One `FICLONE` would block its writes for seconds if the file is fragmented, so the
//! blocks are shared in steps, and the caller then restores what the VM has overwritten meanwhile.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, SeekFrom, copy_file_range, fallocate, ioctl_ficlone, seek};
use rustix::io::Errno;

/// Why data is copied, and the fix.
pub const CANNOT_SHARE: &str = "its pool cannot share blocks; for fast snapshots, move the disks to a pool from `godwit pool create --size`";

/// Each step writes back this much of the file, and blocks its writes meanwhile.
const STEP_BYTES: u64 = 16 << 20;
/// How long one call of [`share_data`] keeps taking steps.
const SLICE: Duration = Duration::from_millis(500);

/// Whether a file in `dir` can share blocks with `from`, as on XFS and Btrfs.
#[must_use]
pub fn can_clone_into(from: &File, dir: &Path) -> bool {
    let probe = || -> io::Result<bool> {
        let (first, second) = (tempfile::tempfile_in(dir)?, tempfile::tempfile_in(dir)?);
        ioctl_ficlone(&second, &first)?;
        Ok(first.metadata()?.dev() == from.metadata()?.dev())
    };
    probe().unwrap_or(false)
}

/// Shares the data at the start of `range`, where `to` has a hole. Returns how far it has come.
///
/// # Errors
/// The file system is full or has failed.
pub fn share_data(from: &File, to: &File, range: Range<u64>) -> io::Result<u64> {
    let (began, mut data) = (Instant::now(), range.start..range.start);
    while data.start < range.end && began.elapsed() < SLICE {
        if data.is_empty() {
            data.start = match seek(from, SeekFrom::Data(data.start)) {
                Err(Errno::NXIO) => return Ok(range.end),
                start => start?,
            };
            data.end = seek(from, SeekFrom::Hole(data.start))?.min(range.end);
        }
        // It is empty past the range, or if the VM has just discarded the data.
        if !data.is_empty() {
            let (mut written, length) =
                (data.start, STEP_BYTES.min(data.end - data.start) as usize);
            if copy_file_range(from, Some(&mut data.start), to, Some(&mut written), length)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
    Ok(data.start.min(range.end))
}

/// Overwrites a part of a clone. Zeros take no space, and XFS sets none aside for further writes to shared blocks.
///
/// # Errors
/// The file system is full or has failed.
pub fn replace_range(clone: &File, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(clone, flags, offset, bytes.len() as u64)?;
    godwit_image::write_sparse(clone, bytes, offset).map_err(io::Error::other)
}
