//! Maps a range of the memory file.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use vm_memory::bitmap::NewBitmap;
use vm_memory::mmap::{MmapRegionBuilder, MmapRegionError};
use vm_memory::{FileOffset, MmapRegion};

use super::{HUGE_2M, HugePages};
use crate::DeviceLog;

const PROTECTION: libc::c_int = libc::PROT_READ | libc::PROT_WRITE;

/// Address space that is unmapped when this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    address: u64,
    len: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // SAFETY: this value owns the range, and is dropped with the region through which that is accessed.
        unsafe { libc::munmap(self.address as *mut libc::c_void, self.len) };
    }
}

pub(super) fn map(
    file: &Arc<File>,
    offset: u64,
    len: u64,
    huge_pages: HugePages,
) -> Result<MmapRegion<DeviceLog>, MmapRegionError> {
    // Without NORESERVE the kernel reserves huge pages now, so that a guest is never killed by SIGBUS because
    // there is none left later.
    let flags = match huge_pages {
        HugePages::Huge2M => libc::MAP_SHARED,
        HugePages::None | HugePages::Transparent => libc::MAP_SHARED | libc::MAP_NORESERVE,
    };
    let builder = |log: DeviceLog| {
        MmapRegionBuilder::new_with_bitmap(len as usize, log)
            .with_mmap_prot(PROTECTION)
            .with_mmap_flags(flags)
            .with_file_offset(FileOffset::from_arc(file.clone(), offset))
    };
    let mut log = DeviceLog::with_len(len as usize);
    if huge_pages != HugePages::Transparent || len < HUGE_2M {
        return builder(log).build();
    }
    let (reservation, address) =
        map_aligned(file, offset, len, flags).map_err(MmapRegionError::Mmap)?;
    log.reservation = Some(reservation);
    // SAFETY: `len` bytes are mapped there until the region drops its log.
    unsafe { builder(log).with_raw_mmap_pointer(address) }.build()
}

/// Maps a range so that address and file offset are equal modulo 2 MiB, as transparent huge pages require. The kernel does
/// not do that for a memfd, and vm-memory takes no address.
fn map_aligned(
    file: &File,
    offset: u64,
    len: u64,
    flags: libc::c_int,
) -> io::Result<(Reservation, *mut u8)> {
    let checked = |address: *mut libc::c_void| match address {
        libc::MAP_FAILED => Err(io::Error::last_os_error()),
        _ => Ok(address),
    };
    let (reserved_len, anonymous) = (
        (len + HUGE_2M) as usize,
        libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
    );
    // SAFETY: the kernel selects a free range.
    let start = checked(unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            reserved_len,
            libc::PROT_NONE,
            anonymous,
            -1,
            0,
        )
    })? as u64;
    let aligned = start + offset.wrapping_sub(start) % HUGE_2M;
    // SAFETY: this replaces only a part of the range above. After a failure that range is not unmapped, because the kernel
    // may have given a part of it to another thread.
    let address = checked(unsafe {
        libc::mmap(
            aligned as *mut libc::c_void,
            len as usize,
            PROTECTION,
            flags | libc::MAP_FIXED,
            file.as_raw_fd(),
            offset.cast_signed(),
        )
    })?;
    Ok((
        Reservation {
            address: start,
            len: reserved_len,
        },
        address.cast(),
    ))
}
