//! A disk's copy for another guest, and more room on it.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{copy_file_range, ioctl_ficlone};
use rustix::io::Errno;

use crate::sparse;

/// The most that one call copies, in bytes.
const STEP: u64 = 1 << 30;
/// What is copied at once where the kernel does not do it.
const CHUNK: usize = 1 << 20;

/// Makes `to` hold what `from` holds. Both share their blocks where the file system can do that; elsewhere only the parts that
/// hold data are copied. `to` is empty if it fails.
///
/// # Errors
/// A file cannot be read or written.
pub fn clone_file(from: &File, to: &File) -> io::Result<()> {
    // A clone leaves what is longer as it is.
    to.set_len(0)?;
    if ioctl_ficlone(to, from).is_ok() {
        return Ok(());
    }
    let copied = copy_data(from, to);
    if copied.is_err() {
        // What is there looks like a disk.
        to.set_len(0)?;
    }
    copied
}

/// Gives the disk `file` the size `size`, if it is smaller. The new part reads as zeros.
///
/// A GPT keeps its second header where the disk ended. Linux reads the first, and `growpart`, which cloud images run at their
/// first start, moves the second to the new end with the last partition. So the partitions are left to the guest.
///
/// # Errors
/// The disk is larger than `size`, or the file cannot grow.
pub fn grow(file: &File, size: u64) -> io::Result<()> {
    let has = file.metadata()?.len();
    match has <= size {
        true => file.set_len(size),
        false => Err(io::Error::other(format!(
            "cannot shrink the disk from {has} to {size} bytes"
        ))),
    }
}

/// The parts of `file` that hold data.
pub(crate) fn extents(file: &File) -> impl Iterator<Item = io::Result<Range<u64>>> {
    let mut at = Some(0);
    std::iter::from_fn(move || {
        let mut file = file;
        let from = at?;
        let found = match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(from)) {
            Ok(start) => rustix::fs::seek(file, rustix::fs::SeekFrom::Hole(start))
                .map(|end| start..end)
                .map_err(io::Error::from),
            // There is only a hole up to the end.
            Err(Errno::NXIO) => return None,
            // A block device has no holes.
            Err(Errno::INVAL) => file.seek(SeekFrom::End(0)).map(|end| from..end),
            Err(error) => Err(error.into()),
        };
        at = match &found {
            Ok(extent) if extent.end > extent.start => Some(extent.end),
            _ => None,
        };
        match found {
            Ok(extent) if extent.is_empty() => None,
            found => Some(found),
        }
    })
}

fn copy_data(mut from: &File, to: &File) -> io::Result<()> {
    let size = from.seek(SeekFrom::End(0))?;
    for extent in extents(from) {
        let extent = extent?;
        copy_range(from, to, extent)?;
    }
    to.set_len(size)
}

fn copy_range(from: &File, to: &File, range: Range<u64>) -> io::Result<()> {
    let (mut read, mut written) = (range.start, range.start);
    while read < range.end {
        let length = (range.end - read).min(STEP) as usize;
        match copy_file_range(from, Some(&mut read), to, Some(&mut written), length) {
            // The file has become shorter.
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => {}
            // Two file systems, or one that cannot do it.
            Err(Errno::XDEV | Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
                return copy_through(from, to, read..range.end);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn copy_through(from: &File, to: &File, range: Range<u64>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK];
    let mut at = range.start;
    while at < range.end {
        let length = (range.end - at).min(CHUNK as u64) as usize;
        from.read_exact_at(&mut buffer[..length], at)?;
        sparse::write(to, &buffer[..length], at).map_err(io::Error::other)?;
        at += length as u64;
    }
    Ok(())
}
