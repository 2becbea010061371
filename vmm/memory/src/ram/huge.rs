//! Transparent huge pages: allocating them, switching them off while pages are missing, and restoring them.
//!
//! The memory file is divided into *blocks* of 2 MiB. A block that has any page may become a huge page; a block that
//! has none stays unallocated.
//!
//! In post-copy and lazy restore, a hole in the file is a page that has not arrived. A huge page would fill it with
//! zeros, so [`GuestRam::suspend_huge_pages`] must be called before the first such hole exists.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::thread;
use std::time::{Duration, Instant};

use vm_memory::GuestMemoryError;

use super::{GuestRam, HUGE_2M, HugePages, PAGE_SIZE, backing};
use crate::missing::HoleGuard;

/// See madvise(2); the libc crate lacks it for musl.
const MADV_COLLAPSE: libc::c_int = 25;
/// The first kernel on which huge pages are safe. Earlier ones collapse over holes that are registered with userfaultfd, and
/// report a block as a hole while they collapse it, so that a migration or a snapshot would take it for zeros.
const GUARD_SINCE: (u32, u32) = (6, 4);
/// The time between passes over memory doubles from the first value to the second while there is nothing to do.
const PASS_INTERVAL: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(16));
/// The most passes for blocks that cannot be collapsed, because they are under I/O or the host has no free huge page.
const MAX_FAILED_PASSES: u32 = 6;

/// What is known about a block. This only saves system calls; no content depends on it.
const UNKNOWN: u8 = 0;
const HAS_PAGES: u8 = 1;
const FULL: u8 = 2;

static ZEROS: [u8; PAGE_SIZE as usize] = [0; PAGE_SIZE as usize];

/// How this process can get transparent huge pages, unless the host's settings forbid them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HugePageSupport {
    /// At the first access to memory.
    Immediate,
    /// By collapsing 4 KiB pages in the background.
    Background,
    /// Not at all, because the kernel is too old.
    Unavailable,
}

impl HugePageSupport {
    /// Probes the kernel and this process's rights.
    #[must_use]
    pub fn detect() -> Self {
        match backing::tmpfs_file() {
            _ if kernel_version() < GUARD_SINCE => Self::Unavailable,
            Ok(_) => Self::Immediate,
            Err(_) => Self::Background,
        }
    }
}

enum Mode {
    /// Huge pages have not been enabled.
    Small,
    Huge,
    /// Holes must stay holes.
    Suspended(Option<HoleGuard>),
}

/// The huge page state of a [`GuestRam`].
pub(super) struct HugeState {
    /// Locked for reading while a huge page is created, so that none is in progress after a change.
    mode: RwLock<Mode>,
    /// Empty without transparent huge pages.
    blocks: Box<[AtomicU8]>,
    /// Whether page faults allocate huge pages.
    on_tmpfs: bool,
    has_collapse_thread: AtomicBool,
}

impl HugeState {
    pub(super) fn new(bytes: u64, huge_pages: HugePages, on_tmpfs: bool) -> Self {
        let blocks = match huge_pages {
            HugePages::Transparent => bytes.div_ceil(HUGE_2M),
            HugePages::None | HugePages::Huge2M => 0,
        };
        Self {
            mode: RwLock::new(Mode::Small),
            blocks: (0..blocks).map(|_| AtomicU8::new(UNKNOWN)).collect(),
            on_tmpfs,
            has_collapse_thread: AtomicBool::new(false),
        }
    }

    fn mode_mut(&self) -> RwLockWriteGuard<'_, Mode> {
        self.mode.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// `Some` while huge pages are enabled; they stay so until it is dropped.
    fn enabled(&self) -> Option<RwLockReadGuard<'_, Mode>> {
        let mode = self.mode.read().unwrap_or_else(PoisonError::into_inner);
        matches!(*mode, Mode::Huge).then_some(mode)
    }

    fn known(&self, offset: u64) -> u8 {
        let block = self.blocks.get((offset / HUGE_2M) as usize);
        block.map_or(UNKNOWN, |block| block.load(Ordering::Relaxed))
    }

    fn record(&self, offset: u64, state: u8) {
        self.blocks[(offset / HUGE_2M) as usize].fetch_max(state, Ordering::Relaxed);
    }

    /// Forgets what is known about the blocks that overlap the range.
    pub(super) fn forget(&self, offset: u64, len: u64) {
        let end = offset.saturating_add(len).div_ceil(HUGE_2M) as usize;
        let range = (offset / HUGE_2M) as usize..end.min(self.blocks.len());
        for block in self.blocks.get(range).unwrap_or_default() {
            block.store(UNKNOWN, Ordering::Relaxed);
        }
    }
}

impl GuestRam {
    /// Sets up memory that was just mapped.
    pub(super) fn init_huge_pages(&self) {
        if self.huge_pages != HugePages::Transparent {
            return;
        }
        if kernel_version() >= GUARD_SINCE {
            self.enable_huge_pages();
        } else {
            self.advise_all(libc::MADV_NOHUGEPAGE);
        }
    }

    /// Returns whether they were enabled already.
    fn enable_huge_pages(&self) -> bool {
        let mut mode = self.huge.mode_mut();
        let was_enabled = matches!(*mode, Mode::Huge);
        if !was_enabled {
            self.advise_all(libc::MADV_HUGEPAGE);
            *mode = Mode::Huge;
        }
        was_enabled
    }

    /// Stops the creation of transparent huge pages; existing ones stay. Returns whether the kernel also protects the
    /// file's holes against khugepaged and other processes, and has done so since the first call.
    pub fn suspend_huge_pages(&self) -> bool {
        if self.huge_pages == HugePages::Huge2M {
            return true;
        }
        let mut mode = self.huge.mode_mut();
        if !matches!(*mode, Mode::Suspended(_)) {
            // Also for 4 KiB pages, because the host may enable huge pages for all shared memory.
            self.advise_all(libc::MADV_NOHUGEPAGE);
            let guard = (kernel_version() >= GUARD_SINCE).then(|| HoleGuard::new(self));
            *mode = Mode::Suspended(guard.flatten());
        }
        matches!(*mode, Mode::Suspended(Some(_)))
    }

    /// Creates no more huge pages, each of which would fill the holes of a balloon again. Existing ones stay.
    pub fn stop_huge_pages(&self) {
        let mut mode = self.huge.mode_mut();
        if matches!(*mode, Mode::Huge) {
            self.advise_all(libc::MADV_NOHUGEPAGE);
            *mode = Mode::Small;
        }
    }

    /// Enables transparent huge pages, and collapses existing 4 KiB pages in the background. No page may be missing.
    pub fn resume_huge_pages(self: &Arc<Self>) {
        if self.huge_pages != HugePages::Transparent || kernel_version() < GUARD_SINCE {
            *self.huge.mode_mut() = Mode::Small;
            return;
        }
        let is_huge = self.enable_huge_pages() && self.huge.on_tmpfs;
        if is_huge || self.huge.has_collapse_thread.swap(true, Ordering::AcqRel) {
            return;
        }
        let ram = Arc::downgrade(self);
        let spawned = thread::Builder::new()
            .name("huge-pages".into())
            .spawn(move || {
                collapse_until_done(&ram);
                if let Some(ram) = ram.upgrade() {
                    ram.huge.has_collapse_thread.store(false, Ordering::Release);
                }
            });
        if let Err(error) = spawned {
            self.huge
                .has_collapse_thread
                .store(false, Ordering::Release);
            tracing::warn!(%error, "cannot start the thread that restores huge pages");
        }
    }

    /// Whether the range is known to have no pages. This neither allocates nor accesses any.
    pub fn is_untouched(&self, offset: u64, len: u64) -> bool {
        self.huge.known(offset) != FULL
            && self
                .next_data(offset)
                .is_some_and(|data| data >= offset.saturating_add(len))
    }

    /// Sets whole pages to zero, and returns them to the host where that splits no huge page.
    ///
    /// # Errors
    /// When the range is not inside guest memory, or the kernel's error.
    pub fn zero(&self, offset: u64, len: u64) -> Result<(), GuestMemoryError> {
        let end = self.end_of(offset, len)?;
        if len == 0 {
            return Ok(());
        }
        if self.huge_pages != HugePages::Huge2M && self.huge.enabled().is_none() {
            return self.punch(offset, len).map_err(GuestMemoryError::IOError);
        }
        let from = offset.next_multiple_of(HUGE_2M).min(end);
        let to = (end - end % HUGE_2M).max(from);
        if from < to {
            self.punch(from, to - from)
                .map_err(GuestMemoryError::IOError)?;
        }
        for (start, end) in [(offset, from), (to, end)] {
            if start < end && !self.is_untouched(start, end - start) {
                for at in (start..end).step_by(ZEROS.len()) {
                    self.write(at, &ZEROS[..PAGE_SIZE.min(end - at) as usize])?;
                }
            }
        }
        Ok(())
    }

    /// Whether the block at `offset` is zero, and an access would allocate a huge page for it.
    pub(super) fn is_empty_block(&self, offset: u64) -> bool {
        if self.huge.blocks.is_empty()
            || self.huge.known(offset) != UNKNOWN
            || self.huge.enabled().is_none()
        {
            return false;
        }
        let (start, len) = self.block_at(offset);
        let is_empty = self.is_untouched(start, len);
        if !is_empty {
            self.huge.record(start, HAS_PAGES);
        }
        is_empty
    }

    /// Allocates and maps a range within one block, if possible as a huge page. Unlike a page fault, this reports a
    /// lack of memory as an error.
    pub(super) fn allocate_in_block(&self, offset: u64, len: u64) -> io::Result<()> {
        let known = self.huge.known(offset);
        if known == FULL {
            return Ok(());
        }
        let (start, block_len) = self.block_at(offset);
        if let Some(_enabled) = self.huge.enabled() {
            if self.huge.on_tmpfs {
                self.populate(start, block_len)?;
                self.huge.record(start, FULL);
                return Ok(());
            }
            if known == UNKNOWN {
                // The kernel does not collapse a block without any page.
                self.populate(offset, 1)?;
                self.huge.record(start, HAS_PAGES);
                if self.collapse(start).is_ok() {
                    return Ok(());
                }
            }
        }
        self.populate(offset, len)
    }

    /// The block that contains `offset`, as (offset, length). The last one may be short.
    pub(crate) fn block_at(&self, offset: u64) -> (u64, u64) {
        let start = offset - offset % HUGE_2M;
        (start, HUGE_2M.min(self.bytes - start))
    }

    /// Turns the block at `start` into a huge page. The caller holds [`HugeState::enabled`].
    fn collapse(&self, start: u64) -> io::Result<()> {
        let (address, room) = self.host_range(start);
        if room < HUGE_2M || !address.is_multiple_of(HUGE_2M) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        self.advise(start, HUGE_2M, MADV_COLLAPSE)?;
        self.huge.record(start, FULL);
        Ok(())
    }

    /// A kernel without transparent huge pages rejects advice about them.
    fn advise_all(&self, advice: libc::c_int) {
        if let Err(error) = self.advise(0, self.bytes, advice) {
            tracing::debug!(%error, "no transparent huge pages");
        }
    }
}

/// Splits a range at the borders of blocks, into (offset, length).
pub(crate) fn split_at_blocks(mut offset: u64, len: u64) -> impl Iterator<Item = (u64, u64)> {
    let end = offset + len;
    std::iter::from_fn(move || {
        let part = (end - offset).min(HUGE_2M - offset % HUGE_2M);
        offset += part;
        (part > 0).then(|| (offset - part, part))
    })
}

/// Collapses memory until it is dropped or suspended. On a tmpfs one complete pass is enough; a memfd keeps getting
/// 4 KiB pages.
fn collapse_until_done(memory: &Weak<GuestRam>) -> Option<()> {
    let (mut interval, mut failed_passes, mut resident) = (PASS_INTERVAL.0, 0, 0);
    let on_tmpfs = memory.upgrade()?.huge.on_tmpfs;
    loop {
        thread::sleep(interval);
        interval = (interval * 2).min(PASS_INTERVAL.1);
        let before = std::mem::replace(&mut resident, memory.upgrade()?.resident_bytes());
        if resident != before || (1..MAX_FAILED_PASSES).contains(&failed_passes) {
            if collapse_pass(memory)? {
                (interval, failed_passes) = (PASS_INTERVAL.0, 0);
            } else {
                failed_passes += 1;
            }
        }
        if on_tmpfs && !(1..MAX_FAILED_PASSES).contains(&failed_passes) {
            return Some(());
        }
    }
}

/// Collapses every block that has pages. Returns whether none is worth another try.
fn collapse_pass(memory: &Weak<GuestRam>) -> Option<bool> {
    let (mut offset, mut is_complete) = (0, true);
    loop {
        let ram = memory.upgrade()?;
        let Some(data) = ram.next_data(offset).filter(|&data| data < ram.bytes) else {
            return Some(is_complete);
        };
        let (start, len) = ram.block_at(data);
        offset = start + len;
        if ram.huge.known(start) == FULL {
            continue;
        }
        let began = Instant::now();
        let enabled = ram.huge.enabled()?;
        match ram.collapse(start).map_err(|error| error.kind()) {
            Ok(()) | Err(io::ErrorKind::InvalidInput) => {}
            // Each further try would make the host compact its memory in vain.
            Err(io::ErrorKind::OutOfMemory) => return Some(false),
            Err(_) => is_complete = false,
        }
        drop(enabled);
        drop(ram);
        // The guest cannot access a block while it is copied, and may need the CPU.
        thread::sleep(began.elapsed().min(PASS_INTERVAL.0));
    }
}

/// The running kernel's major and minor version; 0 where it cannot be parsed.
fn kernel_version() -> (u32, u32) {
    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    let mut next = || {
        numbers
            .next()
            .and_then(|number| number.parse().ok())
            .unwrap_or(0)
    };
    (next(), next())
}

#[cfg(test)]
mod tests;
