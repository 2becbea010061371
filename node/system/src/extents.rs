//! Blocks that files share, on XFS and Btrfs. No crate in use has safe functions for these ioctls (linux/fs.h, linux/fiemap.h).

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

const FICLONERANGE: Opcode = opcode::write::<[u64; 4]>(0x94, 13);
const FIDEDUPERANGE: Opcode = opcode::read_write::<[u64; 3]>(0x94, 54);
const FS_IOC_FIEMAP: Opcode = opcode::read_write::<[u64; 4]>(b'f', 11);
const FS_IOC_FSGETXATTR: Opcode = opcode::read::<Attributes>(b'X', 31);
const FS_IOC_FSSETXATTR: Opcode = opcode::write::<Attributes>(b'X', 32);
const FIEMAP_EXTENT_SHARED: u32 = 0x2000;
/// `FIEMAP_EXTENT_LAST` and `FIEMAP_EXTENT_MERGED`. With any other flag, an address does not determine the content.
const FIEMAP_HARMLESS: u32 = 0x1 | 0x1000;
const FS_XFLAG_COWEXTSIZE: u32 = 0x1_0000;
const XFS_SUPER_MAGIC: u32 = 0x5846_5342;

const BATCH_EXTENTS: usize = 256;
/// Limits a measurement to a few milliseconds.
const MAX_BATCHES: usize = 16;

/// `struct fsxattr`.
#[derive(Default)]
#[repr(C)]
struct Attributes {
    flags: u32,
    others: [u32; 3],
    cow_extent_bytes: u32,
    padding: [u8; 8],
}

/// `struct fiemap`.
#[repr(C)]
struct Map {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    capacity: u32,
    reserved: u32,
    extents: [Extent; BATCH_EXTENTS],
}

/// `struct fiemap_extent`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved: [u64; 2],
    flags: u32,
    padding: [u32; 3],
}

/// Makes `to` share a range of whole blocks with `from`. Writes to `from` wait meanwhile. Unlike `copy_file_range`, it never copies.
///
/// # Errors
/// The files are on different file systems, or on one that cannot share blocks or is full.
pub fn share_range(from: &File, to: &File, range: Range<u64>) -> io::Result<()> {
    // To the kernel, a length of 0 means the rest of the file.
    if range.is_empty() {
        return Ok(());
    }
    let mut request = [
        from.as_raw_fd() as u64,
        range.start,
        range.end - range.start,
        range.start,
    ];
    // SAFETY: the array has the layout of `struct file_clone_range`, and the descriptor in it is borrowed for the call.
    Ok(unsafe { ioctl(to, Updater::<FICLONERANGE, _>::new(&mut request)) }?)
}

/// As [`share_range`], but only if both files have the same content there, which the kernel checks while it blocks all writes.
/// Returns the bytes that are now shared.
///
/// # Errors
/// As [`share_range`].
pub fn share_range_if_equal(from: &File, to: &File, range: Range<u64>) -> io::Result<u64> {
    // The source's offset, the length and the number of destinations; then the destination, its offset, and the results.
    let mut request = [
        range.start,
        range.end - range.start,
        1,
        to.as_raw_fd() as u64,
        range.start,
        0,
        0,
    ];
    // SAFETY: on little-endian hosts, the array has the layout of `struct file_dedupe_range` with one `struct
    // file_dedupe_range_info`, and the descriptor in it is borrowed for the call.
    unsafe { ioctl(from, Updater::<FIDEDUPERANGE, _>::new(&mut request)) }?;
    match request[6] as i32 {
        0 => Ok(request[5]),
        error @ ..0 => Err(io::Error::from_raw_os_error(-error)),
        _ => Ok(0),
    }
}

/// Makes a write to a shared block allocate only that block, in the files that are created in `directory` from now on. By default, XFS
/// sets 32 blocks aside and counts them as used, so a few scattered writes double the size of a file. An existing setting is kept.
///
/// # Errors
/// The file system is XFS without reflinks, or the directory belongs to another user.
pub fn unshare_single_blocks(directory: &File) -> io::Result<()> {
    let file_system = rustix::fs::fstatfs(directory)?;
    if file_system.f_type as u32 != XFS_SUPER_MAGIC {
        return Ok(());
    }
    let mut attributes = Attributes::default();
    // SAFETY: the structure has the layout that this request writes, and all values of its fields are valid.
    unsafe {
        ioctl(
            directory,
            Updater::<FS_IOC_FSGETXATTR, _>::new(&mut attributes),
        )
    }?;
    if attributes.flags & FS_XFLAG_COWEXTSIZE != 0 {
        return Ok(());
    }
    attributes.flags |= FS_XFLAG_COWEXTSIZE;
    attributes.cow_extent_bytes = file_system.f_bsize as u32;
    // SAFETY: the structure has the layout that this request reads.
    Ok(unsafe {
        ioctl(
            directory,
            Updater::<FS_IOC_FSSETXATTR, _>::new(&mut attributes),
        )
    }?)
}

/// The bytes that deleting the file would free. For a very fragmented file, this is extrapolated from its first extents.
///
/// # Errors
/// The file's status cannot be read.
pub fn exclusive_bytes(file: &File) -> io::Result<u64> {
    let allocated = file.metadata()?.blocks().saturating_mul(512);
    let (mut start, mut seen, mut exclusive) = (0, 0_u128, 0_u128);
    for _ in 0..MAX_BATCHES {
        // Without a map, all blocks count as exclusive.
        let Ok(map) = map(file, start, u64::MAX - start) else {
            break;
        };
        for extent in map.extents.iter().take(map.mapped as usize) {
            seen += u128::from(extent.length);
            if extent.flags & FIEMAP_EXTENT_SHARED == 0 {
                exclusive += u128::from(extent.length);
            }
            start = extent.logical.saturating_add(extent.length);
        }
        if map.mapped < map.capacity {
            break;
        }
    }
    let scaled = exclusive.saturating_mul(allocated.into()).checked_div(seen);
    Ok(scaled.map_or(allocated, |bytes| bytes as u64))
}

/// The extents within `range` that other files have too: their range in the file, and their address on the device. Any others
/// are left out, as are all if the file system has no map.
#[must_use]
pub fn shared_in(file: &File, range: &Range<u64>) -> Vec<(Range<u64>, u64)> {
    let mut shared = Vec::new();
    each_extent(file, range, &mut |extent| {
        if extent.flags & !FIEMAP_HARMLESS == FIEMAP_EXTENT_SHARED {
            let end = extent.logical.saturating_add(extent.length);
            shared.push((extent.logical..end, extent.physical));
        }
    });
    shared
}

fn each_extent(file: &File, range: &Range<u64>, visit: &mut dyn FnMut(&Extent)) {
    let mut start = range.start;
    while start < range.end
        && let Ok(map) = map(file, start, range.end - start)
        && let extents @ [.., last] = &map.extents[..map.mapped.min(map.capacity) as usize]
    {
        extents.iter().for_each(&mut *visit);
        start = last.logical.saturating_add(last.length).max(start + 1);
    }
}

/// Whether the first block may also belong to another file.
#[must_use]
pub fn may_share_first_block(file: &File) -> bool {
    !map(file, 0, 1).is_ok_and(|map| map.extents[0].flags & FIEMAP_EXTENT_SHARED == 0)
}

fn map(file: &File, start: u64, length: u64) -> io::Result<Map> {
    let mut map = Map {
        start,
        length,
        flags: 0,
        mapped: 0,
        capacity: BATCH_EXTENTS as u32,
        reserved: 0,
        extents: [Extent::default(); BATCH_EXTENTS],
    };
    // SAFETY: the structure has the layout of `struct fiemap`, followed by as many extents as `capacity` allows the kernel to write.
    unsafe { ioctl(file, Updater::<FS_IOC_FIEMAP, _>::new(&mut map)) }?;
    Ok(map)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn only_blocks_that_are_not_shared_count_as_exclusive() {
        let [first, second] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        first.write_all_at(&vec![1; 1 << 20], 0).unwrap();
        first.sync_all().unwrap();
        let allocated = first.metadata().unwrap().blocks() * 512;
        assert_eq!(exclusive_bytes(&first).unwrap(), allocated);
        if share_range(&first, &second, 0..1 << 19).is_ok() {
            assert_eq!(exclusive_bytes(&first).unwrap(), allocated / 2);
        }
        assert_eq!(exclusive_bytes(&second).unwrap(), 0);
    }
}
