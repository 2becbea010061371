//! Guest memory: page walks, a software TLB, and the tracking of writes.
//!
//! A TLB entry allows writes only when the next write to the page needs no special treatment: the page is dirty
//! already, both in the guest's page table and in the log, and no decoded code lies in it. All other writes take
//! the slow path once. That makes the log exact and detects changed code.

use std::sync::atomic::{AtomicU64, Ordering};

use godwit_memory::layout::PAGE_SIZE as PAGE;

use super::cpu::{CR0_PG, CR0_WP, Cpu, EFER_NXE, Fault};
use super::smp::Request;

pub(super) const TLB_SIZE: usize = 1024;
/// With more entries than this to flush, the whole TLB is searched.
const FLEETING: usize = 255;
/// Equals no page, not even with the four low bits that compiled code keeps to check alignment.
const NO_PAGE: u64 = PAGE / 2;
/// In the error code of a page fault.
const RESERVED_BIT: u32 = 1 << 3;
const LOCAL: u64 = 1;
pub(super) const ADDRESS: u64 = 0x000f_ffff_ffff_f000;

#[repr(C)]
#[derive(Clone, Copy)]
pub(super) struct TlbEntry {
    /// The linear page, if it can be read, or [`NO_PAGE`].
    pub(super) read: u64,
    /// The linear page, if it can be written, or [`NO_PAGE`].
    pub(super) write: u64,
    /// The difference between the host address and the linear address.
    pub(super) host: u64,
    /// The page's physical address; with [`LOCAL`] for a kernel page that is not global.
    pub(super) physical: u64,
}

impl TlbEntry {
    pub(super) const EMPTY: Self = Self {
        read: NO_PAGE,
        write: NO_PAGE,
        host: 0,
        physical: NO_PAGE,
    };
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Access {
    Read,
    Write,
    Execute,
}

pub(super) fn is_canonical(address: u64) -> bool {
    (address as i64) << 16 >> 16 == address as i64
}

/// An unsigned integer as an operand.
pub(super) trait Int: Copy + PartialEq + 'static {
    const BYTES: u64;
    fn wide(self) -> u64;
    fn cut(value: u64) -> Self;
}

macro_rules! int {
    ($($t:ty)*) => {$(
        impl Int for $t {
            const BYTES: u64 = size_of::<$t>() as u64;
            #[inline(always)]
            fn wide(self) -> u64 { u64::from(self) }
            #[inline(always)]
            fn cut(value: u64) -> Self { value as $t }
        }
    )*};
}
int!(u8 u16 u32 u64);

/// A memory operand that is read, changed and written.
pub(super) struct Place<T> {
    pub(super) at: *mut T,
    /// The operand is not contiguous in RAM: `at` is a copy, which has to be stored afterwards.
    pub(super) copy: bool,
}

/// Copies small operands with a single access, and never writes a byte twice. `memcpy` writes the middle of some
/// sizes twice, which could overwrite what another processor wrote there in between.
///
/// # Safety
/// As for `copy_nonoverlapping`.
unsafe fn copy_whole(from: *const u8, to: *mut u8, len: usize) {
    // SAFETY: the caller guarantees it.
    unsafe {
        match len {
            1 => to.write_volatile(from.read_volatile()),
            2 => move_whole::<u16>(from, to),
            4 => move_whole::<u32>(from, to),
            8 => move_whole::<u64>(from, to),
            _ => to.copy_from_nonoverlapping(from, len),
        }
    }
}

/// Copies a `T` with a single access of any alignment.
///
/// # Safety
/// As for `copy_nonoverlapping` of a `T`.
#[inline(always)]
unsafe fn move_whole<T: Int>(from: *const u8, to: *mut u8) {
    // SAFETY: the caller guarantees it.
    unsafe {
        to.cast::<T>()
            .write_unaligned(from.cast::<T>().read_unaligned());
    }
}

impl Cpu {
    #[inline(always)]
    fn entry(&self, address: u64) -> &TlbEntry {
        // SAFETY: the index is masked to the array's size.
        unsafe { &*self.tlb.add((address / PAGE) as usize & (TLB_SIZE - 1)) }
    }

    #[inline(always)]
    pub(super) fn load<T: Int>(&mut self, address: u64) -> Result<T, Fault> {
        let entry = self.entry(address);
        if entry.read == address.wrapping_add(T::BYTES - 1) & !(PAGE - 1) {
            // SAFETY: the entry maps the whole page, and the access ends in it.
            Ok(unsafe { (address.wrapping_add(entry.host) as *const T).read_unaligned() })
        } else {
            self.load_slowly(address, T::BYTES).map(T::cut)
        }
    }

    #[inline(always)]
    pub(super) fn store<T: Int>(&mut self, address: u64, value: T) -> Result<(), Fault> {
        let entry = self.entry(address);
        if entry.write == address.wrapping_add(T::BYTES - 1) & !(PAGE - 1) {
            // SAFETY: as in `load`.
            unsafe { (address.wrapping_add(entry.host) as *mut T).write_unaligned(value) };
            Ok(())
        } else {
            self.store_slowly(address, value.wide(), T::BYTES)
        }
    }

    /// Finds the operand of an instruction that reads and writes it. `spare` must outlive the place.
    #[inline(always)]
    pub(super) fn place<T: Int>(
        &mut self,
        address: u64,
        spare: &mut u64,
    ) -> Result<Place<T>, Fault> {
        let entry = self.entry(address);
        if entry.write == address.wrapping_add(T::BYTES - 1) & !(PAGE - 1) {
            let at = address.wrapping_add(entry.host) as *mut T;
            return Ok(Place { at, copy: false });
        }
        self.translate(address, Access::Write)?;
        self.translate(address.wrapping_add(T::BYTES - 1), Access::Write)?;
        // Now it can be written in place, as locked instructions need.
        let entry = self.entry(address);
        if entry.write == address.wrapping_add(T::BYTES - 1) & !(PAGE - 1) {
            let at = address.wrapping_add(entry.host) as *mut T;
            return Ok(Place { at, copy: false });
        }
        *spare = self.load_slowly(address, T::BYTES)?;
        Ok(Place {
            at: (&raw mut *spare).cast(),
            copy: true,
        })
    }

    /// Completes the access that [`Cpu::place`] began. Cannot fault.
    #[inline(always)]
    pub(super) fn finish<T: Int>(&mut self, address: u64, place: &Place<T>) {
        if place.copy {
            // SAFETY: `at` is the caller's spare.
            let value = unsafe { place.at.read_unaligned() };
            let _ = self.store_slowly(address, value.wide(), T::BYTES);
        }
    }

    #[cold]
    #[inline(never)]
    fn load_slowly(&mut self, address: u64, size: u64) -> Result<u64, Fault> {
        let mut bytes = [0; 8];
        self.load_bytes(address, &mut bytes[..size as usize])?;
        Ok(u64::from_le_bytes(bytes))
    }

    #[cold]
    #[inline(never)]
    fn store_slowly(&mut self, address: u64, value: u64, size: u64) -> Result<(), Fault> {
        self.store_bytes(address, &value.to_le_bytes()[..size as usize])
    }

    /// Reads at most one page.
    pub(super) fn load_bytes(&mut self, address: u64, bytes: &mut [u8]) -> Result<(), Fault> {
        let first = (PAGE - address % PAGE).min(bytes.len() as u64);
        let physical = self.translate(address, Access::Read)?;
        let (head, tail) = bytes.split_at_mut(first as usize);
        if !tail.is_empty() {
            let physical = self.translate(address.wrapping_add(first), Access::Read)?;
            self.physical_load(physical, tail);
        }
        self.physical_load(physical, head);
        Ok(())
    }

    /// Writes at most one page, completely or not at all.
    pub(super) fn store_bytes(&mut self, address: u64, bytes: &[u8]) -> Result<(), Fault> {
        let first = (PAGE - address % PAGE).min(bytes.len() as u64);
        let physical = self.translate(address, Access::Write)?;
        let (head, tail) = bytes.split_at(first as usize);
        if !tail.is_empty() {
            let physical = self.translate(address.wrapping_add(first), Access::Write)?;
            self.physical_store(physical, tail);
        }
        self.physical_store(physical, head);
        Ok(())
    }

    /// The host address of `address`, if its page is RAM. The address is valid up to the end of the page.
    pub(super) fn window(
        &mut self,
        address: u64,
        access: Access,
    ) -> Result<Option<*mut u8>, Fault> {
        let entry = self.entry(address);
        let known = match access {
            Access::Write => entry.write,
            _ => entry.read,
        };
        if known == address & !(PAGE - 1) {
            return Ok(Some(address.wrapping_add(entry.host) as *mut u8));
        }
        let physical = self.translate(address, access)?;
        Ok(self.host(physical))
    }

    #[inline]
    fn host(&self, physical: u64) -> Option<*mut u8> {
        self.machine.memory.host(physical)
    }

    fn physical_load(&mut self, physical: u64, bytes: &mut [u8]) {
        match self.host(physical) {
            // SAFETY: the caller stays within the page, and RAM consists of whole pages.
            Some(at) => unsafe { copy_whole(at, bytes.as_mut_ptr(), bytes.len()) },
            None => self.mmio_load(physical, bytes),
        }
    }

    fn physical_store(&mut self, physical: u64, bytes: &[u8]) {
        match self.host(physical) {
            // SAFETY: as in `physical_load`.
            Some(at) => unsafe { copy_whole(bytes.as_ptr(), at, bytes.len()) },
            None => self.mmio_store(physical, bytes),
        }
    }

    /// Translates `address` to a physical address, and adds a TLB entry.
    pub(super) fn translate(&mut self, address: u64, access: Access) -> Result<u64, Fault> {
        self.local = false;
        let (physical, writable) = self.walk(address, access)?;
        self.local_code |= self.local && access == Access::Execute;
        let page = address & !(PAGE - 1);
        let frame = physical & !(PAGE - 1);
        if let (Some(host), true) = (self.host(frame), access != Access::Execute) {
            let mut write = NO_PAGE;
            if access == Access::Write {
                self.written(frame);
                write = page;
            } else if writable && self.machine.may_write_unseen(frame) {
                write = page;
            }
            // SAFETY: the index is masked.
            unsafe {
                *self.tlb.add((address / PAGE) as usize & (TLB_SIZE - 1)) = TlbEntry {
                    read: page,
                    write,
                    host: (host as u64).wrapping_sub(page),
                    physical: frame | u64::from(self.local),
                };
            }
            if (page >> 63 == 0 || self.local) && self.fleeting.len() <= FLEETING {
                let index = (address / PAGE) as usize & (TLB_SIZE - 1);
                self.fleeting.push((self.cpl == 3, index as u16));
            }
        }
        Ok(physical)
    }

    /// Prepares a write to the page at `frame`. After this returns, no processor has decoded code from the page,
    /// and a processor that wants to decode some has to wait until this processor's instruction is complete.
    fn written(&mut self, frame: u64) {
        loop {
            self.machine.mark_written(frame, self.id);
            let owners = self.machine.code.owners(frame);
            if owners == 0 {
                return;
            }
            if owners >> self.id & 1 == 1 {
                self.forget_code(frame);
            }
            let others = owners & !(1 << self.id);
            // A sleeping owner remains an owner until it wakes up, and drops the code before it continues. A
            // processor that claims the page again, or a thread that reads the log, sends a `Watch` request to this
            // processor and waits for it. Only if this processor has served such a request meanwhile does all of
            // this have to be repeated.
            let watches = self.watches;
            if others != 0 {
                self.tell(others, Request::Forget(frame));
            }
            if self.watches == watches {
                return;
            }
            // The owner may have claimed the page once more. Served in the next round, that request would spoil that round
            // too, and two threads that take turns on one core would never get out of step.
            self.serve();
        }
    }

    /// Handles writes by devices, which bypass the TLB: if a device has written to the page of `physical`, its
    /// decoded code is dropped. Called before code is looked up by its physical address, which a guest cannot avoid
    /// when it runs new code.
    pub(super) fn notice_device_write(&mut self, physical: u64) {
        let frame = physical & !(PAGE - 1);
        loop {
            if self.machine.has_device_write(frame) {
                self.machine.code.telling.fetch_add(1, Ordering::SeqCst);
                if self.machine.take_device_write(frame) {
                    self.written(frame);
                }
                self.machine.code.telling.fetch_sub(1, Ordering::SeqCst);
            }
            if self.machine.code.telling.load(Ordering::SeqCst) == 0 {
                return;
            }
            // Another thread has taken a mark, and may not have informed this processor yet.
            self.serve();
            std::thread::yield_now();
        }
    }

    /// Makes the next write to every page take the slow path, because the log was read.
    pub(super) fn watch_all(&mut self) {
        self.watches += 1;
        for entry in self.tlbs.as_flattened_mut() {
            entry.write = NO_PAGE;
        }
    }

    /// Writes on the processor's own account, for instance the clocks that the guest has requested.
    pub(super) fn physical_write(&mut self, physical: u64, bytes: &[u8]) {
        let first = (PAGE - physical % PAGE).min(bytes.len() as u64);
        let (head, tail) = bytes.split_at(first as usize);
        for (at, part) in [(physical, head), (physical.wrapping_add(first), tail)] {
            if let (Some(host), false) = (self.host(at), part.is_empty()) {
                // SAFETY: the part lies in one page of RAM.
                unsafe { host.copy_from_nonoverlapping(part.as_ptr(), part.len()) };
                self.machine.mark_written(at, self.id);
            }
        }
    }

    /// Makes writes to `frame` take the slow path from now on, because its code was decoded.
    pub(super) fn watch_code(&mut self, frame: u64) {
        for entry in self.tlbs.as_flattened_mut() {
            if entry.physical & !LOCAL == frame {
                entry.write = NO_PAGE;
            }
        }
    }

    /// Walks the four-level page table (Intel SDM vol. 3, 4.5). Also returns whether the page can be written
    /// without changing its entry.
    fn walk(&mut self, address: u64, access: Access) -> Result<(u64, bool), Fault> {
        if self.cr0 & CR0_PG == 0 {
            return Ok((address & 0xffff_ffff, true));
        }
        if !self.is_long() {
            return self.walk_32(address & 0xffff_ffff, access);
        }
        if !is_canonical(address) {
            return self.raise(13, Some(0));
        }
        let user = self.cpl == 3;
        let (mut table, mut all, mut any) = (self.cr3 & ADDRESS, u64::MAX, 0);
        let mut shift = 39;
        let reserved = self.reserved_address | u64::from(self.efer & EFER_NXE == 0) << 63;
        loop {
            let slot = table + (address >> shift & 511) * 8;
            let Some(at) = self.host(slot) else {
                return self.page_fault(address, access, false);
            };
            // SAFETY: the address is that of an aligned word in guest memory.
            let at = unsafe { AtomicU64::from_ptr(at.cast::<u64>()) };
            let entry = at.load(Ordering::Acquire);
            if entry & 1 == 0 {
                return self.page_fault(address, access, false);
            }
            let above = (all, any);
            all &= entry;
            any |= entry;
            let leaf = shift == 12 || (shift <= 30 && entry & 0x80 != 0);
            // A large page is aligned, except for its PAT bit.
            let misplaced = if leaf {
                ((1 << shift) - 1) & !0x1fff
            } else {
                0x80
            };
            if entry & (reserved | misplaced) != 0 {
                let fault = self.page_fault(address, access, true);
                self.fault.error = self.fault.error.map(|error| error | RESERVED_BIT);
                return fault;
            }
            if !leaf {
                if entry & 0x20 == 0 {
                    // Another processor may have changed the entry; read it again.
                    if at
                        .compare_exchange(entry, entry | 0x20, Ordering::SeqCst, Ordering::Relaxed)
                        .is_err()
                    {
                        (all, any) = above;
                        continue;
                    }
                    self.machine.mark_written(slot, self.id);
                }
                table = entry & ADDRESS;
                shift -= 9;
                continue;
            }
            let writable = all & 2 != 0 || (!user && self.cr0 & CR0_WP == 0);
            let allowed = (!user || all & 4 != 0)
                && match access {
                    Access::Read => true,
                    Access::Write => writable,
                    Access::Execute => any >> 63 == 0,
                };
            if !allowed {
                return self.page_fault(address, access, true);
            }
            let used = entry | 0x20 | if access == Access::Write { 0x40 } else { 0 };
            if used != entry {
                if at
                    .compare_exchange(entry, used, Ordering::SeqCst, Ordering::Relaxed)
                    .is_err()
                {
                    (all, any) = above;
                    continue;
                }
                self.machine.mark_written(slot, self.id);
            }
            self.local = address >> 63 == 1 && entry & 0x100 == 0;
            self.jumps.has_large |= access == Access::Execute && shift > 12 && address >> 63 == 0;
            let inside = (1u64 << shift) - 1;
            let physical = (entry & ADDRESS & !inside) | (address & inside);
            return Ok((physical, writable && used & 0x40 != 0));
        }
    }

    #[cold]
    pub(super) fn page_fault<T>(
        &mut self,
        address: u64,
        access: Access,
        present: bool,
    ) -> Result<T, Fault> {
        self.cr2 = address;
        let error = u32::from(present)
            | u32::from(access == Access::Write) << 1
            | u32::from(self.cpl == 3) << 2
            | u32::from(access == Access::Execute && self.efer & EFER_NXE != 0) << 4;
        self.raise(14, Some(error))
    }

    /// Flushes all translations, or those that are not global.
    pub(super) fn flush(&mut self, global: bool) {
        // Global pages belong to the kernel, in the upper half.
        if global || self.fleeting.len() > FLEETING {
            for entry in self.tlbs.as_flattened_mut() {
                if global || entry.read >> 63 == 0 || entry.physical & LOCAL != 0 {
                    *entry = TlbEntry::EMPTY;
                }
            }
        }
        for (user, index) in self.fleeting.drain(..) {
            self.tlbs[usize::from(user)][usize::from(index)] = TlbEntry::EMPTY;
        }
        let upper = std::mem::take(&mut self.local_code) || global;
        self.jumps.flush(upper);
    }

    pub(super) fn flush_page(&mut self, address: u64) {
        // With 32 bits, a page may have 4 MiB, and a second entry for addresses that have wrapped around.
        if !self.is_long() {
            return self.flush(false);
        }
        // The address may be in a large page, of which all parts are flushed. Their entries are adjacent.
        let first = (address >> 21 << 9) as usize & (TLB_SIZE - 1);
        let tlbs = self.tlbs.iter_mut();
        for entry in tlbs.flat_map(|tlb| &mut tlb[first..first + 512]) {
            if entry.read >> 21 == address >> 21 {
                *entry = TlbEntry::EMPTY;
            }
        }
        self.jumps.flush_page(address);
    }
}
