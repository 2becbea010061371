//! Post-copy: guest memory that arrives while the guest is already running.
//!
//! The pages that have not arrived are made absent. A thread that accesses one waits, and the owner
//! gets the page's number. The owner installs pages in any order, requested or not, from any thread.
//! This module does not know where the pages come from, and never stops waiting for them: when to give
//! up is the owner's decision.
//!
//! Every page of memory is in one of three states: *absent* until it is installed, once; *present*; or
//! *zero*, when it never had content or arrived as zeros. Zero pages take no memory until they are
//! accessed. A host with huge pages can only install whole ones, so their parts are collected first.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use vmm_sys_util::epoll::{ControlOperation, Epoll, EpollEvent, EventSet};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use super::absent::{AbsentPages, Gathered};
use super::layout::PAGE_SIZE;
use super::missing::{MissingError, MissingMemory};
use super::ram::split_at_blocks;
use super::{GuestRam, HugePages};
use crate::locked;

/// Tokens of the listening thread's event sources.
const FAULT: u64 = 0;
const STOP: u64 = 1;
/// How often to try to discard stale pages: the kernel may be splitting a huge page at the same time.
const PUNCH_TRIES: u32 = 10;

/// Why memory cannot arrive while the guest is running.
#[derive(Debug, thiserror::Error)]
pub enum PostCopyError {
    /// The kernel does not support missing pages for this process.
    #[error("post-copy is not available on this host")]
    Missing(#[from] MissingError),
    /// Stale pages could not be discarded.
    #[error("cannot discard {pages} stale pages starting at page {first}")]
    Punch {
        /// First page.
        first: u64,
        /// How many.
        pages: u64,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
    /// The range does not consist of whole host pages.
    #[error("{pages} pages starting at page {first} are not aligned to host pages")]
    Unaligned {
        /// First page.
        first: u64,
        /// How many.
        pages: u64,
    },
    /// The range is outside guest memory.
    #[error("{pages} pages starting at page {first} are outside guest memory")]
    Outside {
        /// First page.
        first: u64,
        /// How many.
        pages: u64,
    },
    /// The thread that receives page faults could not be started.
    #[error("cannot start the page fault handler thread")]
    Thread(#[source] io::Error),
    /// The thread that receives page faults failed.
    #[error("cannot wait for page faults")]
    Wait(#[source] io::Error),
    /// Page faults could not be read.
    #[error("cannot read page faults")]
    Faults(#[source] userfaultfd::Error),
    /// Too many huge pages have arrived partly.
    #[error("more than {most} huge pages are only partially received")]
    Scattered {
        /// The largest number allowed.
        most: usize,
    },
    /// Pages could not be installed.
    #[error("cannot populate {pages} pages starting at page {first}")]
    Install {
        /// First page.
        first: u64,
        /// How many.
        pages: u64,
        /// The kernel's error.
        #[source]
        source: userfaultfd::Error,
    },
}

/// A notification to the owner, by a thread of this module.
#[derive(Debug)]
pub enum Arrival {
    /// A thread waits for this absent page. Repeated when another thread accesses it.
    Fault(u64),
    /// Page faults are not received any more: threads that wait for an absent page may wait forever.
    Failed(PostCopyError),
}

/// Checks that this process can make pages of its memory absent.
///
/// # Errors
/// The reason why it cannot.
pub fn check() -> Result<(), MissingError> {
    MissingMemory::check()
}

/// Guest memory that is arriving. Dropping it makes absent pages zero, so before that the guest must
/// have ended, or everything must have arrived.
pub struct PostCopy {
    shared: Arc<Shared>,
    stop: EventFd,
    thread: Mutex<Option<JoinHandle<()>>>,
    finished: AtomicBool,
}

struct Shared {
    memory: MissingMemory,
    absent: AbsentPages,
    /// A zeroed host page.
    zeros: Box<[u8]>,
}

impl PostCopy {
    /// Discards the content of `pages`, runs of (first page, pages). The guest must not be running
    /// yet.
    ///
    /// # Errors
    /// [`PostCopyError`].
    pub fn give_up(
        ram: &GuestRam,
        pages: impl IntoIterator<Item = (u64, u64)>,
    ) -> Result<(), PostCopyError> {
        let unit_pages = ram.huge_pages().page_bytes() / PAGE_SIZE;
        ram.suspend_huge_pages();
        for (first, pages) in pages {
            if first % unit_pages != 0 || pages % unit_pages != 0 {
                return Err(PostCopyError::Unaligned { first, pages });
            }
            let end = first.checked_add(pages);
            if end.is_none_or(|end| end > ram.bytes() / PAGE_SIZE) {
                return Err(PostCopyError::Outside { first, pages });
            }
            give_up(ram, first, pages)?;
        }
        Ok(())
    }

    /// Makes the pages of `missing`, runs of (first page, pages), absent. They must have been
    /// discarded with [`PostCopy::give_up`], and the guest must not be running yet.
    ///
    /// # Errors
    /// [`PostCopyError`].
    pub fn start(
        ram: &Arc<GuestRam>,
        missing: impl IntoIterator<Item = (u64, u64)>,
        mut tell: impl FnMut(Arrival) + Send + 'static,
    ) -> Result<Self, PostCopyError> {
        let unit_pages = ram.huge_pages().page_bytes() / PAGE_SIZE;
        let absent = AbsentPages::new(ram.bytes() / PAGE_SIZE, unit_pages);
        for (first, pages) in missing {
            if !absent.is_unit(first, pages) {
                return Err(PostCopyError::Unaligned { first, pages });
            }
            if !absent.are_pages(first, pages) {
                return Err(PostCopyError::Outside { first, pages });
            }
            absent.insert(first, pages);
        }
        let memory = MissingMemory::register(ram.clone())?;
        verify_absent(&memory, &absent)?;
        let shared = Arc::new(Shared {
            memory,
            absent,
            zeros: vec![0; (unit_pages * PAGE_SIZE) as usize].into(),
        });
        let stop = EventFd::new(EFD_CLOEXEC | EFD_NONBLOCK).map_err(PostCopyError::Thread)?;
        let epoll = Epoll::new().map_err(PostCopyError::Thread)?;
        for (fd, token) in [(shared.memory.as_raw_fd(), FAULT), (stop.as_raw_fd(), STOP)] {
            let event = EpollEvent::new(EventSet::IN, token);
            epoll
                .ctl(ControlOperation::Add, fd, event)
                .map_err(PostCopyError::Thread)?;
        }
        let thread = {
            let shared = shared.clone();
            let listen = move || {
                if let Err(error) = shared.listen(&epoll, &mut tell) {
                    tell(Arrival::Failed(error));
                }
            };
            thread::Builder::new()
                .name("page-faults".into())
                .spawn(listen)
                .map_err(PostCopyError::Thread)?
        };
        Ok(Self {
            shared,
            stop,
            thread: Mutex::new(Some(thread)),
            finished: AtomicBool::new(false),
        })
    }

    /// Installs whole pages from `first` on, and wakes the threads that wait for them. Pages that are
    /// not absent keep their content, because the guest may have written to them. `arrived` is called
    /// with the runs that were absent until now.
    ///
    /// # Errors
    /// [`PostCopyError::Install`], [`PostCopyError::Outside`], [`PostCopyError::Scattered`].
    pub fn install(
        &self,
        first: u64,
        bytes: &[u8],
        arrived: impl FnMut(u64, u64),
    ) -> Result<(), PostCopyError> {
        let pages = bytes.len() as u64 / PAGE_SIZE;
        self.shared.arrive(first, pages, Some(bytes), arrived)
    }

    /// As [`PostCopy::install`], for `pages` zero pages from `first` on. They take no memory until
    /// they are accessed.
    ///
    /// # Errors
    /// As [`PostCopy::install`].
    pub fn install_zeros(
        &self,
        first: u64,
        pages: u64,
        arrived: impl FnMut(u64, u64),
    ) -> Result<(), PostCopyError> {
        self.shared.arrive(first, pages, None, arrived)
    }

    /// The number of pages that have not arrived.
    #[must_use]
    pub fn absent_pages(&self) -> u64 {
        self.shared.absent.count()
    }

    /// Ends the post-copy: pages that have not arrived are zero from now on. Further calls do nothing.
    pub fn finish(&self) {
        if self.finished.swap(true, Ordering::AcqRel) {
            return;
        }
        // A write fails only when the counter is full, and then the thread is signalled already.
        let _ = self.stop.write(1);
        let thread = locked(&self.thread).take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("the page fault handler thread panicked");
        }
        self.shared.memory.release();
    }
}

impl Drop for PostCopy {
    fn drop(&mut self) {
        self.finish();
    }
}

/// Discards stale pages, and checks that they are gone. If the kernel cannot split a huge page, it
/// only zeroes the part, and a thread that accesses it would not wait.
fn give_up(ram: &GuestRam, first: u64, pages: u64) -> Result<(), PostCopyError> {
    let (start, len) = (first * PAGE_SIZE, pages * PAGE_SIZE);
    let failed = |source| PostCopyError::Punch {
        first,
        pages,
        source,
    };
    for _ in 0..PUNCH_TRIES {
        ram.punch(start, len).map_err(failed)?;
        // For explicit huge pages the kernel does not report this, but it always discards them as a
        // whole.
        let is_gone = ram.huge_pages() == HugePages::Huge2M || ram.is_untouched(start, len);
        if is_gone {
            return Ok(());
        }
        thread::yield_now();
    }
    for (start, len) in split_at_blocks(start, len) {
        if !ram.is_untouched(start, len) {
            rewrite_block_without(ram, start..start + len).map_err(failed)?;
        }
    }
    if ram.is_untouched(start, len) {
        Ok(())
    } else {
        Err(failed(io::ErrorKind::ResourceBusy.into()))
    }
}

/// Replaces a huge page that cannot be split by 4 KiB pages, except for `stale`. The kernel can
/// always discard a huge page as a whole.
fn rewrite_block_without(ram: &GuestRam, stale: std::ops::Range<u64>) -> io::Result<()> {
    let (start, len) = ram.block_at(stale.start);
    let mut kept = Vec::new();
    for at in (start..start + len).step_by(PAGE_SIZE as usize) {
        if !stale.contains(&at) && !ram.is_untouched(at, PAGE_SIZE) {
            let mut page = vec![0; PAGE_SIZE as usize];
            ram.read(at, &mut page).map_err(io::Error::other)?;
            kept.push((at, page));
        }
    }
    // The last huge page may extend beyond the end of the file.
    ram.punch(start, HugePages::Huge2M.page_bytes())?;
    kept.iter()
        .try_for_each(|(at, page)| ram.write(*at, page))
        .map_err(io::Error::other)
}

/// Checks after the registration that the absent pages are holes in the memory file.
///
/// This is part of the downtime. Every run was checked when it was discarded, so if nothing could
/// collapse the file since then, only one run in each 2 MiB is checked again.
fn verify_absent(memory: &MissingMemory, absent: &AbsentPages) -> Result<(), MissingError> {
    let ram = memory.ram();
    let is_guarded = ram.suspend_huge_pages() || ram.huge_pages() == HugePages::None;
    let step = if is_guarded {
        HugePages::Huge2M.page_bytes() / PAGE_SIZE
    } else {
        1
    };
    let (mut from, end) = (0, ram.bytes() / PAGE_SIZE);
    while let Some((first, pages)) = absent.next_run(from, end) {
        from = memory
            .verify_missing(first, pages)?
            .max((first + pages).next_multiple_of(step));
    }
    Ok(())
}

impl Shared {
    /// Adds pages that have arrived; without `bytes` they are zero.
    fn arrive(
        &self,
        first: u64,
        pages: u64,
        bytes: Option<&[u8]>,
        mut arrived: impl FnMut(u64, u64),
    ) -> Result<(), PostCopyError> {
        if !self.absent.are_pages(first, pages) {
            return Err(PostCopyError::Outside { first, pages });
        }
        let part = |at: u64, count: u64| {
            let from = ((at - first) * PAGE_SIZE) as usize;
            bytes.map(|bytes| &bytes[from..from + (count * PAGE_SIZE) as usize])
        };
        let mut from = first;
        while let Some((at, count)) = self.absent.next_run(from, first + pages) {
            from = at + count;
            if self.absent.is_unit(at, count) {
                self.put(at, count, part(at, count))?;
                arrived(at, count);
            } else {
                for (at, count) in self.absent.pieces(at, count) {
                    match self.absent.gather(at, count, part(at, count))? {
                        Gathered::Partly => {}
                        Gathered::Whole { first, bytes } => {
                            let count = bytes.len() as u64 / PAGE_SIZE;
                            self.put(first, count, Some(&bytes))?;
                            arrived(first, count);
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Installs whole host pages that are absent.
    fn put(&self, first: u64, pages: u64, bytes: Option<&[u8]>) -> Result<(), PostCopyError> {
        let failed = |source| PostCopyError::Install {
            first,
            pages,
            source,
        };
        match bytes {
            Some(bytes) => {
                let installed = self.memory.install(first * PAGE_SIZE, bytes);
                installed.map_err(failed)?;
                self.absent.remove(first, pages);
            }
            None => {
                // Remove the pages from the absent ones before waking the threads: their next fault is
                // then served by `fault`.
                self.absent.remove(first, pages);
                let woken = self.memory.wake_at(first * PAGE_SIZE, pages * PAGE_SIZE);
                woken.map_err(failed)?;
            }
        }
        Ok(())
    }

    fn listen(
        &self,
        epoll: &Epoll,
        tell: &mut (impl FnMut(Arrival) + Send),
    ) -> Result<(), PostCopyError> {
        let mut ready = [EpollEvent::default(); 2];
        loop {
            let count = match epoll.wait(-1, &mut ready) {
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(PostCopyError::Wait(error)),
            };
            if ready[..count].iter().any(|e| e.data() == STOP) {
                return Ok(());
            }
            while let Some(offset) = self.memory.next_fault().map_err(PostCopyError::Faults)? {
                self.fault(offset / PAGE_SIZE, tell)?;
            }
        }
    }

    fn fault(&self, page: u64, tell: &mut impl FnMut(Arrival)) -> Result<(), PostCopyError> {
        if self.absent.contains(page) {
            tell(Arrival::Fault(page));
            return Ok(());
        }
        // The page is zero, or was installed after the access.
        let unit = self.zeros.len() as u64 / PAGE_SIZE;
        let first = page / unit * unit;
        let installed = self.memory.install(first * PAGE_SIZE, &self.zeros);
        installed.map_err(|source| PostCopyError::Install {
            first,
            pages: unit,
            source,
        })
    }
}

#[cfg(test)]
mod tests;
