//! Guest memory whose pages are missing until they are installed (userfaultfd, "missing" faults).
//!
//! A thread that accesses a missing page blocks in the kernel, also a vCPU inside `KVM_RUN`, until the page is
//! installed. A page is installed atomically as a whole, and only if it is still missing: existing pages are never
//! overwritten.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::sync::Arc;

use userfaultfd::{Error, Event, FeatureFlags, RegisterMode, Uffd, UffdBuilder};
use userfaultfd_sys::{UFFD_API, uffdio_api};
use vm_memory::{FileOffset, MmapRegion};
use vmm_sys_util::ioctl::ioctl_with_mut_ref;

use super::layout::PAGE_SIZE;
use super::ram::leave_out_of_dumps;
use super::untracked::SuspensionSlot;
use super::{GuestRam, HugePages};

/// Why memory cannot have missing pages.
#[derive(Debug, thiserror::Error)]
pub enum MissingError {
    /// This process cannot open a userfaultfd.
    #[error(
        "cannot open userfaultfd; run as root, grant access to /dev/userfaultfd, or set the sysctl \
         vm.unprivileged_userfaultfd to 1"
    )]
    Open(#[source] Error),
    /// Guest memory cannot be registered.
    #[error("cannot register guest memory at {guest_address:#x} with userfaultfd")]
    Register {
        /// The range's first guest address.
        guest_address: u64,
        /// The kernel's error.
        #[source]
        source: Error,
    },
    /// A page that must be missing exists, so the guest would not wait for its content.
    #[error("the host allocated page {page} of guest memory before its content arrived")]
    Present {
        /// The page's number.
        page: u64,
    },
}

const FEATURES: FeatureFlags = FeatureFlags::MISSING_SHMEM.union(FeatureFlags::MISSING_HUGETLBFS);

mod number {
    use userfaultfd_sys::{_UFFDIO_API, UFFDIO, uffdio_api};
    use vmm_sys_util::ioctl_iowr_nr;

    ioctl_iowr_nr!(UFFDIO_API, UFFDIO, _UFFDIO_API, uffdio_api);
}

/// Opens a userfaultfd with the system call, for users without access to the device.
fn open_by_call() -> io::Result<Uffd> {
    // SAFETY: the call takes flags only.
    let opened =
        unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC | libc::O_NONBLOCK) };
    let opened = RawFd::try_from(opened).map_err(io::Error::other)?;
    if opened < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nothing else owns it.
    let uffd = unsafe { Uffd::from_raw_fd(opened) };
    let mut api = uffdio_api {
        api: UFFD_API,
        features: FEATURES.bits(),
        ioctls: 0,
    };
    // SAFETY: the descriptor is a userfaultfd's, and the kernel reads and writes this structure.
    match unsafe { ioctl_with_mut_ref(&uffd, number::UFFDIO_API(), &mut api) } {
        0 => Ok(uffd),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Keeps the kernel from collapsing holes of the memory file into huge pages.
///
/// Since Linux 6.4 it does not do so while any mapping of the file is registered for missing faults. This is such a
/// mapping. Nothing accesses it, so it can exist before there is a thread that serves faults.
pub(super) struct HoleGuard {
    _mapping: MmapRegion<()>,
    _uffd: Uffd,
}

impl HoleGuard {
    pub(super) fn new(ram: &GuestRam) -> Option<Self> {
        let uffd = MissingMemory::open().ok()?;
        let file = FileOffset::from_arc(ram.file().clone(), 0);
        let flags = libc::MAP_SHARED | libc::MAP_NORESERVE;
        let mapping =
            MmapRegion::build(Some(file), ram.bytes() as usize, libc::PROT_NONE, flags).ok()?;
        leave_out_of_dumps(mapping.as_ptr() as u64, ram.bytes());
        uffd.register_with_mode(
            mapping.as_ptr().cast(),
            mapping.size(),
            RegisterMode::MISSING,
        )
        .ok()?;
        Some(Self {
            _mapping: mapping,
            _uffd: uffd,
        })
    }
}

/// Guest memory that is registered with a userfaultfd. Dropping it closes the userfaultfd: missing pages then read as
/// zero.
pub(super) struct MissingMemory {
    uffd: Uffd,
    ram: Arc<GuestRam>,
    suspension: SuspensionSlot,
}

impl MissingMemory {
    /// Checks that this process can open a userfaultfd.
    pub(super) fn check() -> Result<(), MissingError> {
        Self::open().map(drop)
    }

    fn open() -> Result<Uffd, MissingError> {
        let opened = UffdBuilder::new()
            .close_on_exec(true)
            .non_blocking(true)
            .user_mode_only(false)
            .require_features(FEATURES)
            .create();
        match opened {
            // The sysctl `vm.unprivileged_userfaultfd` allows the system call, not access to the device.
            Err(Error::OpenDevUserfaultfd(error)) => {
                open_by_call().map_err(|_| MissingError::Open(Error::OpenDevUserfaultfd(error)))
            }
            opened => opened.map_err(MissingError::Open),
        }
    }

    /// Registers `ram`, so that accesses to missing pages are reported from now on.
    pub(super) fn register(ram: Arc<GuestRam>) -> Result<Self, MissingError> {
        let uffd = Self::open()?;
        ram.suspend_huge_pages();
        Self::over(uffd, ram)
    }

    /// Checks that `pages` pages from `first` on are missing. Returns the first page after them that exists.
    pub(super) fn verify_missing(&self, first: u64, pages: u64) -> Result<u64, MissingError> {
        // hugetlbfs does not report holes, but it neither splits nor collapses pages.
        if self.ram.huge_pages() == HugePages::Huge2M {
            return Ok(self.ram.bytes() / PAGE_SIZE);
        }
        let page = self
            .ram
            .next_data(first * PAGE_SIZE)
            .map_or(first, |data| data / PAGE_SIZE);
        if page < first + pages {
            Err(MissingError::Present { page })
        } else {
            Ok(page)
        }
    }

    fn over(uffd: Uffd, ram: Arc<GuestRam>) -> Result<Self, MissingError> {
        let suspension = SuspensionSlot::default();
        suspension.begin(ram.untracked_writers());
        for slot in ram.slots() {
            uffd.register_with_mode(
                slot.host_address as *mut libc::c_void,
                slot.len as usize,
                RegisterMode::MISSING,
            )
            .map_err(|source| MissingError::Register {
                guest_address: slot.guest_address,
                source,
            })?;
        }
        Ok(Self {
            uffd,
            ram,
            suspension,
        })
    }

    pub(super) fn ram(&self) -> &Arc<GuestRam> {
        &self.ram
    }

    /// The next page fault as an offset in the memory file; `None` when there is none at the moment.
    pub(super) fn next_fault(&self) -> Result<Option<u64>, Error> {
        while let Some(event) = self.uffd.read_event()? {
            if let Event::Pagefault { addr, .. } = event
                && let Some(offset) = self.ram.offset_of_host(addr as u64)
            {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Installs `bytes`, which are whole pages, at `offset` of the memory file, and wakes the threads that wait for
    /// them. Existing pages keep their content.
    pub(super) fn install(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        let page = self.ram.huge_pages().page_bytes();
        let mut done = 0;
        while done < bytes.len() {
            let at = offset + done as u64;
            let (address, room) = self.ram.host_range(at);
            let rest = &bytes[done..(done + room as usize).min(bytes.len())];
            done += match self.copy(address, rest) {
                Ok(copied) => copied,
                // The copy was interrupted: continue after the copied part. If nothing was copied, the value is an
                // error number instead.
                Err(Error::PartiallyCopied(copied)) if (1..=rest.len()).contains(&copied) => copied,
                // Either the first page exists already, or the kernel asks to retry. Installing a single page tells
                // which.
                Err(_) if rest.len() as u64 > page => {
                    self.install_page(address, &rest[..page as usize])?;
                    page as usize
                }
                Err(_) => {
                    self.install_page(address, rest)?;
                    rest.len()
                }
            };
        }
        Ok(())
    }

    /// Installs one page if it is missing.
    fn install_page(&self, address: u64, page: &[u8]) -> Result<(), Error> {
        // The kernel asks to retry while mappings change, which ends soon.
        for _ in 0..1000 {
            match self.copy(address, page) {
                Ok(_) => return Ok(()),
                Err(Error::CopyFailed(errno)) if errno as i32 == libc::EEXIST => {
                    return self.wake(address, page.len());
                }
                Err(Error::PartiallyCopied(_)) => std::thread::yield_now(),
                Err(error) => return Err(error),
            }
        }
        Err(Error::PartiallyCopied(0))
    }

    fn copy(&self, address: u64, bytes: &[u8]) -> Result<usize, Error> {
        // SAFETY: the target is guest memory registered with this userfaultfd and kept mapped by
        // `self.ram`, at least `bytes.len()` of it up to the end of its slot; the source is a slice.
        // No reference to guest memory exists; the guest sees either no page or the whole page.
        unsafe {
            self.uffd.copy(
                bytes.as_ptr().cast(),
                address as *mut libc::c_void,
                bytes.len(),
                true,
            )
        }
    }

    /// Wakes threads that wait for pages at host `address`, so that they retry the access.
    fn wake(&self, address: u64, len: usize) -> Result<(), Error> {
        self.uffd.wake(address as *mut libc::c_void, len)
    }

    /// Wakes threads that wait for `len` bytes at `offset` of the memory file, so that they retry the access.
    pub(super) fn wake_at(&self, offset: u64, len: u64) -> Result<(), Error> {
        let mut done = 0;
        while done < len {
            let (address, room) = self.ram.host_range(offset + done);
            let part = room.min(len - done);
            self.wake(address, part as usize)?;
            done += part;
        }
        Ok(())
    }

    /// Unregisters the memory: missing pages read as zero from now on.
    pub(super) fn release(&self) {
        for slot in self.ram.slots() {
            let address = slot.host_address as *mut libc::c_void;
            if let Err(error) = self.uffd.unregister(address, slot.len as usize) {
                tracing::warn!(%error, "cannot unregister guest memory from userfaultfd");
            }
        }
        self.suspension.end();
    }
}

impl AsRawFd for MissingMemory {
    fn as_raw_fd(&self) -> RawFd {
        self.uffd.as_raw_fd()
    }
}

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress};

    use super::*;

    #[test]
    fn memory_is_filled_in_as_well_by_a_userfaultfd_of_the_system_call() {
        let uffd = match open_by_call() {
            Ok(uffd) => uffd,
            Err(error) => return godwit_testkit::skipped!("no userfaultfd: {error}"),
        };
        let ram = Arc::new(GuestRam::allocate(16 << 20, HugePages::None).unwrap());
        let memory = MissingMemory::over(uffd, ram.clone()).unwrap();
        memory.install(4096, &[7; 4096]).unwrap();
        let byte: u8 = ram.memory().read_obj(GuestAddress(5000)).unwrap();
        assert_eq!(byte, 7);
        assert!(memory.next_fault().unwrap().is_none());
    }
}
