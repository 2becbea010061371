//! The RAM of a guest: one file in memory, mapped once per range of the address map.
//!
//! The file can be passed to another process (so that an in-place upgrade of the VMM copies no page), can be
//! sparse, and supports both missing and minor faults of userfaultfd.

#![allow(unsafe_code)]

mod huge;
mod mapping;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};

use rustix::fs::{FallocateFlags, fallocate};
use vm_memory::bitmap::Bitmap;
use vm_memory::mmap::MmapRegionError;
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError, GuestRegionMmap};

use super::disk_hints::DiskHints;
use super::layout::{FIRMWARE_START, PAGE_SIZE, Platform, RamRange, VARIABLES_BYTES, VIDEO_START};
use super::size::RamSize;
use super::untracked::UntrackedWriters;
use super::{GuestMemory, MemorySlot, backing};

pub use huge::HugePageSupport;
use huge::HugeState;
pub(super) use huge::split_at_blocks;
pub(super) use mapping::Reservation;

/// Smallest guest, bytes.
pub const MIN_BYTES: u64 = 16 << 20;
/// Largest guest, bytes.
pub const MAX_BYTES: u64 = 1 << 40;
const HUGE_2M: u64 = 2 << 20;

/// The pages that back guest memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum HugePages {
    /// 4 KiB pages.
    #[default]
    None,
    /// 2 MiB pages where the kernel has them (transparent huge pages).
    Transparent,
    /// Reserved 2 MiB pages (hugetlbfs); the guest does not start when not enough are free.
    Huge2M,
}

impl HugePages {
    /// The page size in which the memory is certain to be mapped, bytes.
    pub fn page_bytes(self) -> u64 {
        match self {
            Self::None | Self::Transparent => PAGE_SIZE,
            Self::Huge2M => HUGE_2M,
        }
    }
}

/// Why guest memory could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    /// The size is too small, too large, or not a multiple of the page size.
    #[error(
        "invalid guest memory size of {bytes} bytes; use 16 MiB to 1 TiB, in multiples of {page_bytes} bytes"
    )]
    Size {
        /// The requested size.
        bytes: u64,
        /// The page size that applies.
        page_bytes: u64,
    },
    /// The kernel could not create the memory file.
    #[error("cannot create a memory file of {bytes} bytes")]
    Create {
        /// Its size.
        bytes: u64,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// There are not enough free huge pages.
    #[error(
        "not enough free 2 MiB huge pages for {bytes} bytes of guest memory; reserve {pages} with the sysctl \
         vm.nr_hugepages or start without huge pages"
    )]
    HugePages {
        /// Guest memory.
        bytes: u64,
        /// Huge pages that it needs.
        pages: u64,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// A file from another process is not the memory file of a guest of this size.
    #[error(
        "the file that was handed over is not valid guest memory of {bytes} bytes: it has {found} bytes, or \
         is neither a sealed memfd nor an unlinked tmpfs file"
    )]
    Foreign {
        /// The guest's memory size.
        bytes: u64,
        /// The length of the file.
        found: u64,
    },
    /// The memory file could not be mapped.
    #[error("cannot map {bytes} bytes of guest memory at guest address {guest_address:#x}")]
    Map {
        /// Length.
        bytes: u64,
        /// The guest physical address.
        guest_address: u64,
        /// The kernel's error.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// A guest's RAM.
pub struct GuestRam {
    memory: GuestMemory,
    slots: Vec<MemorySlot>,
    file: Arc<File>,
    huge_pages: HugePages,
    bytes: u64,
    size: RamSize,
    platform: Platform,
    untracked_writers: Arc<UntrackedWriters>,
    /// Held while the memory file is written. The kernel lets one thread write to a file at a time, and the
    /// others would spin; they write to the mapping instead.
    filling: Mutex<()>,
    huge: HugeState,
    disk_hints: Arc<DiskHints>,
}

impl GuestRam {
    /// [`GuestRam::for_platform`] for a guest whose kernel the monitor loads.
    pub fn allocate(bytes: u64, huge_pages: HugePages) -> Result<Self, MemoryError> {
        Self::for_platform(Platform::Direct, bytes, huge_pages)
    }

    /// Allocates `bytes` of zeroed memory. No page is accessed, so it takes only address space, unless huge pages
    /// are reserved for it.
    ///
    /// # Errors
    /// [`MemoryError`].
    pub fn for_platform(
        platform: Platform,
        size: impl Into<RamSize>,
        huge_pages: HugePages,
    ) -> Result<Self, MemoryError> {
        let size = size.into();
        let bytes = size.file_bytes(platform);
        check_size(bytes, huge_pages)?;
        let file = backing::create(bytes, huge_pages)
            .map_err(|source| MemoryError::Create { bytes, source })?;
        Self::over(platform, Arc::new(file), size, huge_pages)
    }

    /// Takes over the memory of a guest in another process from its memory `file`. Both processes share the pages
    /// from now on, so only one of them may run the guest.
    ///
    /// # Errors
    /// [`MemoryError`]; [`MemoryError::Foreign`] when `file` was not created by [`GuestRam::for_platform`] for the
    /// same size.
    pub fn adopt(
        platform: Platform,
        file: File,
        size: impl Into<RamSize>,
        huge_pages: HugePages,
    ) -> Result<Self, MemoryError> {
        let size = size.into();
        let bytes = size.file_bytes(platform);
        check_size(bytes, huge_pages)?;
        let found = file.metadata().map_or(0, |metadata| metadata.len());
        if found != bytes || !backing::is_memory_file(&file, huge_pages) {
            return Err(MemoryError::Foreign { bytes, found });
        }
        Self::over(platform, Arc::new(file), size, huge_pages)
    }

    fn over(
        platform: Platform,
        file: Arc<File>,
        size: RamSize,
        huge_pages: HugePages,
    ) -> Result<Self, MemoryError> {
        let bytes = size.file_bytes(platform);
        let mut offset = 0;
        let mut regions = Vec::new();
        let mut slots = Vec::new();
        for (number, range) in size.ranges(platform).into_iter().enumerate() {
            let region = mapping::map(&file, offset, range.len, huge_pages)
                .map_err(|error| map_error(error, bytes, range.start, huge_pages))?;
            let host_address = region.as_ptr() as u64;
            leave_out_of_dumps(host_address, range.len);
            slots.push(MemorySlot {
                slot: number as u32,
                guest_address: range.start,
                len: range.len,
                first_page: offset / PAGE_SIZE,
                host_address,
                device_bytes: match range.start {
                    FIRMWARE_START => VARIABLES_BYTES,
                    _ => 0,
                },
            });
            regions.push(
                GuestRegionMmap::new(region, GuestAddress(range.start))
                    .expect("the address map ends far below 2^64"),
            );
            offset += range.len;
        }
        let memory =
            GuestMemory::from_regions(regions).expect("the address map's ranges are disjoint");
        let ram = Self {
            huge: HugeState::new(bytes, huge_pages, !backing::is_sealed(&file)),
            disk_hints: DiskHints::new(&slots),
            memory,
            slots,
            file,
            huge_pages,
            bytes,
            size,
            platform,
            untracked_writers: Arc::default(),
            filling: Mutex::default(),
        };
        ram.init_huge_pages();
        Ok(ram)
    }

    /// The machine whose RAM it is.
    pub const fn platform(&self) -> Platform {
        self.platform
    }

    /// The writers that bypass the dirty log.
    pub fn untracked_writers(&self) -> &Arc<UntrackedWriters> {
        &self.untracked_writers
    }

    /// Where on the disks its pages probably are.
    pub fn disk_hints(&self) -> &Arc<DiskHints> {
        &self.disk_hints
    }

    /// The memory, as devices and the loader see it.
    pub fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    /// The mappings, by rising guest address. A slot's offset in the memory file is the sum of the lengths before
    /// it.
    pub fn slots(&self) -> &[MemorySlot] {
        &self.slots
    }

    /// The mapping of video memory, if the guest has a VGA adapter.
    pub fn video_slot(&self) -> Option<&MemorySlot> {
        self.slots
            .iter()
            .find(|slot| slot.guest_address == VIDEO_START)
    }

    /// See [`RamSize::system_ranges`].
    pub fn system_ranges(&self) -> Vec<RamRange> {
        self.size.system_ranges(self.platform)
    }

    /// The memory file. It contains all RAM, with the ranges one after the other.
    pub fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// The pages that back the memory.
    pub fn huge_pages(&self) -> HugePages {
        self.huge_pages
    }

    /// The size that the guest's memory map reports, bytes.
    pub const fn boot_bytes(&self) -> u64 {
        self.size.boot
    }

    /// The size of the memory file, which includes memory that could be added, bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Copies memory from `offset` of the memory file on. If the guest writes to it at the same time, each byte
    /// is either old or new. Reading allocates no huge page.
    ///
    /// # Errors
    /// When the range is not inside guest memory.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), GuestMemoryError> {
        self.end_of(offset, bytes.len() as u64)?;
        for (at, len) in split_at_blocks(offset, bytes.len() as u64) {
            let part = &mut bytes[(at - offset) as usize..][..len as usize];
            if self.is_empty_block(at) {
                part.fill(0);
            } else {
                self.read_mapped(at, part)?;
            }
        }
        Ok(())
    }

    fn read_mapped(&self, offset: u64, bytes: &mut [u8]) -> Result<(), GuestMemoryError> {
        let len = bytes.len();
        self.pieces(offset, len)?
            .try_for_each(|(address, start, len)| {
                self.memory
                    .read_slice(&mut bytes[start..start + len], GuestAddress(address))
            })
    }

    /// Writes to memory from `offset` of the memory file on.
    ///
    /// # Errors
    /// When the range is not inside guest memory.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), GuestMemoryError> {
        self.pieces(offset, bytes.len())?
            .try_for_each(|(address, start, len)| {
                self.memory
                    .write_slice(&bytes[start..start + len], GuestAddress(address))
            })
    }

    /// Writes to memory that is probably not allocated yet, without a page fault for each page. Huge pages are
    /// allocated and mapped as a whole. 4 KiB pages are written through the file, which spares zeroing them first.
    /// Not for memory whose writes are logged.
    ///
    /// # Errors
    /// When the range is not inside guest memory, or the kernel has no free page.
    pub fn fill(&self, offset: u64, bytes: &[u8]) -> Result<(), GuestMemoryError> {
        let len = bytes.len() as u64;
        self.end_of(offset, len)?;
        if self.huge_pages == HugePages::Transparent {
            split_at_blocks(offset, len)
                .try_for_each(|(at, len)| self.allocate_in_block(at, len))
                .map_err(GuestMemoryError::IOError)?;
        }
        // A write to the file would allocate no huge page, and only one thread could copy at a time.
        if self.huge_pages != HugePages::None {
            return self.write(offset, bytes);
        }
        let Ok(filling) = self.filling.try_lock() else {
            // Clearing the pages first costs more, but any number of threads can do it at once.
            self.populate(offset, len)
                .map_err(GuestMemoryError::IOError)?;
            return self.write(offset, bytes);
        };
        let written = self.file.write_all_at(bytes, offset);
        drop(filling);
        written.map_err(GuestMemoryError::IOError)
    }

    /// Allocates and maps `len` bytes at `offset` of the memory file, a range with one call instead of a fault for each page.
    fn populate(&self, offset: u64, len: u64) -> io::Result<()> {
        let inside = offset % PAGE_SIZE;
        match self.advise(offset - inside, len + inside, libc::MADV_POPULATE_WRITE) {
            // Linux before 5.14 does not know the advice; there the write allocates.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            result => result,
        }
    }

    /// Calls madvise for `len` bytes at `offset` of the memory file.
    fn advise(&self, offset: u64, len: u64, advice: libc::c_int) -> io::Result<()> {
        for (_, start, len) in self
            .pieces(offset, len as usize)
            .map_err(io::Error::other)?
        {
            let (address, _) = self.host_range(offset + start as u64);
            // SAFETY: the range is inside a mapping of `self.memory`, to whose content no reference exists.
            if unsafe { libc::madvise(address as *mut libc::c_void, len, advice) } != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    }

    /// The end of a range of the memory file, if it is inside guest memory.
    fn end_of(&self, offset: u64, len: u64) -> Result<u64, GuestMemoryError> {
        let end = offset.checked_add(len).filter(|&end| end <= self.bytes);
        end.ok_or(GuestMemoryError::InvalidBackendAddress)
    }

    /// The guest ranges of `len` bytes at `offset` of the memory file, as (guest address, start in the range,
    /// length): one, or several around the PCI hole.
    fn pieces(
        &self,
        offset: u64,
        len: usize,
    ) -> Result<impl Iterator<Item = (u64, usize, usize)>, GuestMemoryError> {
        let end = self.end_of(offset, len as u64)?;
        let mut base = 0;
        Ok(self.slots.iter().filter_map(move |slot| {
            let (first, last) = (base, base + slot.len);
            base = last;
            let (from, to) = (offset.max(first), end.min(last));
            (from < to).then(|| {
                let address = slot.guest_address + (from - first);
                (address, (from - offset) as usize, (to - from) as usize)
            })
        }))
    }

    /// The first offset at or after `offset` of the memory file that has a page. Returns the size of the memory
    /// when there is none, and `None` when the kernel cannot tell.
    pub fn next_data(&self, offset: u64) -> Option<u64> {
        let from = libc::off_t::try_from(offset).ok()?;
        // SAFETY: seeks in a file that this process owns; nothing reads it by position.
        let found = unsafe { libc::lseek(self.file.as_raw_fd(), from, libc::SEEK_DATA) };
        if found < 0 {
            let nothing_there = io::Error::last_os_error().raw_os_error() == Some(libc::ENXIO);
            return nothing_there.then_some(self.bytes);
        }
        u64::try_from(found).ok()
    }

    /// Returns every page to the host. All memory then reads as zero, and the dirty log reports all of it as
    /// written.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn clear(&self) -> io::Result<()> {
        let punched = self.punch(0, self.bytes);
        // Afterwards: a migration that took the marks and then read the old content would never send the zeros.
        for region in self.memory.iter() {
            let mapping = region.get_mmap();
            mapping.bitmap().mark_dirty(0, mapping.size());
        }
        punched
    }

    /// Returns the pages of `len` bytes at `offset` of the memory file to the host.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn punch(&self, offset: u64, len: u64) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.huge.forget(offset, len);
        Ok(fallocate(&self.file, flags, offset, len)?)
    }

    /// The size of all pages that are allocated, bytes.
    pub fn resident_bytes(&self) -> u64 {
        use std::os::unix::fs::MetadataExt;
        self.file
            .metadata()
            .map_or(0, |m| self.bytes.min(m.blocks() * 512))
    }

    /// The host address at `offset` of the memory file, and the number of bytes from there to the end of its
    /// slot. `offset` must be inside guest memory.
    pub(super) fn host_range(&self, offset: u64) -> (u64, u64) {
        let mut start = 0;
        for slot in &self.slots {
            if offset < start + slot.len {
                let inside = offset - start;
                return (slot.host_address + inside, slot.len - inside);
            }
            start += slot.len;
        }
        panic!(
            "offset {offset:#x} lies outside guest memory of {} bytes",
            self.bytes
        )
    }

    /// The offset of host `address` in the memory file.
    pub(super) fn offset_of_host(&self, address: u64) -> Option<u64> {
        let mut offset = 0;
        for slot in &self.slots {
            if let Some(inside) = address.checked_sub(slot.host_address)
                && inside < slot.len
            {
                return Some(offset + inside);
            }
            offset += slot.len;
        }
        None
    }
}

fn check_size(bytes: u64, huge_pages: HugePages) -> Result<(), MemoryError> {
    let page_bytes = huge_pages.page_bytes();
    if (MIN_BYTES..=MAX_BYTES).contains(&bytes) && bytes.is_multiple_of(page_bytes) {
        Ok(())
    } else {
        Err(MemoryError::Size { bytes, page_bytes })
    }
}

fn map_error(
    error: MmapRegionError,
    bytes: u64,
    guest_address: u64,
    huge_pages: HugePages,
) -> MemoryError {
    match error {
        MmapRegionError::Mmap(source) if huge_pages == HugePages::Huge2M => {
            MemoryError::HugePages {
                bytes,
                pages: bytes / HUGE_2M,
                source,
            }
        }
        other => MemoryError::Map {
            bytes,
            guest_address,
            source: Box::new(other),
        },
    }
}

/// Excludes guest memory from core dumps of the process, because it may contain secrets.
pub(super) fn leave_out_of_dumps(address: u64, len: u64) {
    // SAFETY: the range is a mapping made above; the advice changes what is dumped of it, not what it holds.
    let result = unsafe {
        libc::madvise(
            address as *mut libc::c_void,
            len as usize,
            libc::MADV_DONTDUMP,
        )
    };
    if result != 0 {
        tracing::warn!(error = %io::Error::last_os_error(), "cannot exclude guest memory from core dumps");
    }
}

#[cfg(test)]
mod tests;
