//! The state that the processors of a guest share: memory, the owners of decoded code, the log of written pages,
//! interrupt controllers and the clock.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use godwit_memory::layout::{
    FIRMWARE_START, HIGH_RAM_START, PAGE_SIZE, Platform, VARIABLES_BYTES, VGA_WINDOW, VIDEO_START,
};
use godwit_memory::{BitmapParts, DeviceLog, GuestMemory, GuestRam};
use godwit_proto::state::clock::ClockState;
use godwit_proto::state::irqchip::IrqchipState;
use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use super::SoftwareError;
use super::clock::Clock;
use super::interrupts::Interrupts;
use super::pc::PcChips;
use super::smp::{CodeMap, Mailbox, Request};
use crate::locked;

/// The most processors of a guest: a page's code owners are the bits of one byte.
pub(super) const MAX_VCPUS: u32 = 8;

/// Guest memory, as processors access it: without locks, and without references to it.
pub(super) struct Memory {
    /// Keeps the memory mapped, and has the devices' dirty log.
    guest: GuestMemory,
    low: *mut u8,
    low_len: u64,
    high: *mut u8,
    high_len: u64,
    /// The RAM for firmware, if there is any.
    firmware: *mut u8,
    firmware_len: u64,
    /// Video memory, if there is any, and its current physical address.
    video: *mut u8,
    video_len: u64,
    video_start: AtomicU64,
}

// SAFETY: the pointers lead to guest memory, which `guest` keeps mapped and to which no reference exists; it is
// accessed only by volatile, atomic or raw reads and writes, as by a real processor.
unsafe impl Send for Memory {}
// SAFETY: as above.
unsafe impl Sync for Memory {}

impl Memory {
    fn new(ram: &GuestRam) -> Self {
        let slot = |start: u64| {
            let mut slots = ram.slots().iter();
            let found = slots.find(|slot| slot.guest_address == start);
            found.map_or((std::ptr::null_mut(), 0), |slot| {
                (slot.host_address as *mut u8, slot.len)
            })
        };
        let (low, low_len) = slot(0);
        let (high, high_len) = slot(HIGH_RAM_START);
        let (firmware, firmware_len) = slot(FIRMWARE_START);
        let (video, video_len) = slot(VIDEO_START);
        Self {
            guest: ram.memory().clone(),
            low,
            low_len,
            high,
            high_len,
            firmware,
            firmware_len,
            video,
            video_len,
            video_start: VIDEO_START.into(),
        }
    }

    /// The host address of physical `address`; `None` where there is no RAM. The rest of the page is contiguous.
    #[inline]
    pub(super) fn host(&self, address: u64) -> Option<*mut u8> {
        if address < self.low_len {
            if VGA_WINDOW.contains(&address) && self.video_len > 0 {
                return None;
            }
            // SAFETY: inside the mapping.
            return Some(unsafe { self.low.add(address as usize) });
        }
        let above = address.wrapping_sub(HIGH_RAM_START);
        if above < self.high_len {
            // SAFETY: inside the mapping.
            return Some(unsafe { self.high.add(above as usize) });
        }
        if let Some(offset) = self.video_offset(address) {
            // SAFETY: inside the mapping.
            return Some(unsafe { self.video.add(offset as usize) });
        }
        let inside = address.wrapping_sub(FIRMWARE_START);
        // A device is before the firmware.
        let is_ram = (VARIABLES_BYTES..self.firmware_len).contains(&inside);
        // SAFETY: inside the mapping.
        is_ram.then(|| unsafe { self.firmware.add(inside as usize) })
    }

    pub(super) fn move_video(&self, address: u64) {
        // `host` promises whole pages, and the maps of pages end with RAM.
        assert!(address.is_multiple_of(PAGE_SIZE) && address <= self.end() - self.video_len);
        self.video_start.store(address, Ordering::Relaxed);
    }

    #[inline]
    fn video_offset(&self, address: u64) -> Option<u64> {
        let offset = address.wrapping_sub(self.video_start.load(Ordering::Relaxed));
        (offset < self.video_len).then_some(offset)
    }

    /// The address under which a write is logged, which does not change when video memory moves.
    #[inline]
    fn logged(&self, address: u64) -> u64 {
        self.video_offset(address)
            .map_or(address, |offset| VIDEO_START + offset)
    }

    /// The first address after all RAM.
    pub(super) fn end(&self) -> u64 {
        match (self.high_len, self.firmware_len) {
            (0, 0) => self.low_len,
            (len, _) => HIGH_RAM_START + len,
        }
    }

    /// Queries the devices' dirty log for the page at `frame`. `ask` gets the log and the page's offset in it.
    fn ask_device_log(&self, frame: u64, ask: impl FnOnce(&DeviceLog, usize) -> bool) -> bool {
        self.guest
            .find_region(GuestAddress(frame))
            .is_some_and(|region| {
                let inside = (frame - region.start_addr().0) as usize;
                ask(region.get_mmap().bitmap(), inside)
            })
    }

    fn has_device_write(&self, frame: u64) -> bool {
        self.ask_device_log(frame, DeviceLog::dirty_at)
    }

    fn take_device_write(&self, frame: u64) -> bool {
        self.ask_device_log(frame, DeviceLog::take_page)
    }
}

/// A set of pages, with one bit for each page up to the end of RAM. It is no [`godwit_proto::PageSet`], because all
/// processors change it at once.
struct SharedPages(Vec<AtomicU64>);

impl SharedPages {
    fn new(end: u64) -> Self {
        let words = (end / PAGE_SIZE).div_ceil(64);
        Self((0..words).map(|_| AtomicU64::new(0)).collect())
    }

    #[inline]
    fn contains(&self, frame: u64) -> bool {
        let page = frame / PAGE_SIZE;
        let word = self.0.get((page / 64) as usize);
        word.is_some_and(|word| word.load(Ordering::SeqCst) >> (page % 64) & 1 == 1)
    }

    /// Adds a page; returns whether it was not in the set before.
    fn insert(&self, frame: u64) -> bool {
        let page = frame / PAGE_SIZE;
        let bit = 1 << (page % 64);
        let word = self.0.get((page / 64) as usize);
        word.is_some_and(|word| word.fetch_or(bit, Ordering::SeqCst) & bit == 0)
    }

    fn remove(&self, frame: u64) -> bool {
        let page = frame / PAGE_SIZE;
        let bit = 1 << (page % 64);
        let word = self.0.get((page / 64) as usize);
        word.is_some_and(|word| word.fetch_and(!bit, Ordering::SeqCst) & bit != 0)
    }

    fn clear(&self) {
        self.0
            .iter()
            .for_each(|word| word.store(0, Ordering::SeqCst));
    }
}

/// The state that the processors of a guest share.
pub(super) struct Machine {
    pub(super) memory: Memory,
    pub(super) processors: Vec<Mailbox>,
    /// How many of them exist. The others would never serve a request.
    pub(super) present: AtomicUsize,
    pub(super) interrupts: Interrupts,
    /// Only with a BIOS.
    pub(super) pc: OnceLock<PcChips>,
    pub(super) code: CodeMap,
    pub(super) clock: Clock,
    /// Pages that were written since the log was last read; meaningless while logging is off.
    written: SharedPages,
    logging: AtomicBool,
    /// Pages that a device has written, according to the devices' log when it was last read. Decoded code of these
    /// pages is out of date.
    stale: SharedPages,
    /// State of the legacy interrupt controllers and timer of a guest that came from KVM, kept for its return to
    /// KVM if there is no `pc`.
    legacy: Mutex<Option<IrqchipState>>,
}

impl Machine {
    pub(super) fn new(vcpus: u32, ram: &GuestRam) -> Result<Arc<Self>, SoftwareError> {
        if !(1..=MAX_VCPUS).contains(&vcpus) {
            return Err(SoftwareError::Vcpus { vcpus });
        }
        let memory = Memory::new(ram);
        let end = memory.end();
        Ok(Arc::new(Self {
            memory,
            processors: (0..vcpus).map(|_| Mailbox::new()).collect(),
            present: AtomicUsize::new(vcpus as usize),
            interrupts: Interrupts::default(),
            pc: match ram.platform() {
                Platform::Bios => PcChips::new().into(),
                _ => OnceLock::new(),
            },
            code: CodeMap::new(end),
            clock: Clock::new(),
            written: SharedPages::new(end),
            logging: AtomicBool::new(false),
            stale: SharedPages::new(end),
            legacy: Mutex::default(),
        }))
    }

    /// Whether a write to the page at `frame` needs neither logging nor the invalidation of code.
    #[inline]
    pub(super) fn may_write_unseen(&self, frame: u64) -> bool {
        (!self.logging.load(Ordering::SeqCst) || self.written.contains(self.memory.logged(frame)))
            && self.code.owners(frame) == 0
    }

    /// Records that `processor` wrote to the page of `physical`, either for the guest or on its own account
    /// (accessed and dirty bits, clocks).
    #[inline]
    pub(super) fn mark_written(&self, physical: u64, processor: usize) {
        if self.logging.load(Ordering::SeqCst)
            && let physical = self.memory.logged(physical)
            && !self.written.contains(physical)
            && self.written.insert(physical)
        {
            self.processors[processor]
                .pages
                .fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The number of pages that each processor was the first to write since the log was read, for the time since the
    /// last call.
    pub(super) fn take_writers(&self) -> Vec<u64> {
        let pages = self.present().iter().map(|it| &it.pages);
        pages
            .map(|pages| pages.swap(0, Ordering::Relaxed))
            .collect()
    }

    /// Whether a device has written to the page at `frame` and this has not been handled yet.
    pub(super) fn has_device_write(&self, frame: u64) -> bool {
        // In this order, because a mark moves from the devices' log to `stale`.
        self.memory.has_device_write(frame) || self.stale.contains(frame)
    }

    /// Clears the mark of a device's write to the page at `frame`, and returns whether there was one. Code that was
    /// decoded from the page is then out of date. The page is added to `written`, because its mark in the devices'
    /// log is gone.
    pub(super) fn take_device_write(&self, frame: u64) -> bool {
        // In this order, because a mark moves from the devices' log to `stale`.
        let marked = self.memory.take_device_write(frame);
        if marked {
            self.written.insert(frame);
        }
        marked | (self.stale.contains(frame) && self.stale.remove(frame))
    }

    /// Starts or stops logging written pages.
    pub(super) fn set_logging(&self, log_writes: bool) {
        if self.logging.load(Ordering::SeqCst) == log_writes {
            return;
        }
        self.written.clear();
        self.logging.store(log_writes, Ordering::SeqCst);
        if log_writes {
            self.tell_all(Request::WatchAll);
        }
    }

    /// The pages of `[start, start + len)` that were written since the last call, one bit per page. Every write
    /// after this call is reported by the next one.
    pub(super) fn take_written(&self, start: u64, len: u64) -> Vec<u64> {
        // Each RAM range begins at a multiple of 64 pages.
        let first = (start / PAGE_SIZE / 64) as usize;
        let count = (len / PAGE_SIZE).div_ceil(64) as usize;
        let words = &self.written.0[first..first + count];
        let taken: Vec<_> = words
            .iter()
            // Reading a zero is equivalent to swapping it for a zero, and much cheaper.
            .map(|word| match word.load(Ordering::SeqCst) {
                0 => 0,
                _ => word.swap(0, Ordering::SeqCst),
            })
            .collect();
        if taken.iter().any(|&word| word != 0) {
            self.tell_all(Request::WatchAll);
        }
        taken
    }

    /// Reads the devices' log of `[start, ..)` through `take`, and marks decoded code of the pages in it as out of
    /// date.
    pub(super) fn take_device_log(
        &self,
        start: u64,
        take: impl FnOnce() -> BitmapParts,
    ) -> BitmapParts {
        self.code.telling.fetch_add(1, Ordering::SeqCst);
        let taken = take();
        let first = (start / PAGE_SIZE / 64) as usize;
        for (word, bits) in &taken {
            for (stale, &words) in self.stale.0[first + word..].iter().zip(bits) {
                if words != 0 {
                    stale.fetch_or(words, Ordering::SeqCst);
                }
            }
        }
        self.code.telling.fetch_sub(1, Ordering::SeqCst);
        taken
    }

    /// Sends a request to all processors and waits until all have served it. Must not be called by a processor's
    /// thread.
    fn tell_all(&self, request: Request) {
        let tickets: Vec<_> = self
            .present()
            .iter()
            .map(|processor| processor.ask(request))
            .collect();
        for (processor, ticket) in self.processors.iter().zip(tickets) {
            processor.wait_answer(ticket);
        }
    }

    /// The state of the interrupt controllers, in KVM's format.
    pub(super) fn save_irqchip(&self) -> IrqchipState {
        let mut state = locked(&self.legacy)
            .clone()
            .unwrap_or_else(super::state::masked_legacy);
        state.ioapic = self.interrupts.save_ioapic();
        self.save_pc(&mut state);
        state
    }

    pub(super) fn restore_irqchip(&self, state: &IrqchipState) {
        self.interrupts.restore_ioapic(&state.ioapic);
        self.restore_pc(state);
        *locked(&self.legacy) = Some(state.clone());
    }

    pub(super) fn save_clock(&self) -> ClockState {
        ClockState {
            clock_ns: self.clock.now_ns(),
            flags: 0,
            realtime_ns: 0,
            host_tsc: 0,
        }
    }
}
