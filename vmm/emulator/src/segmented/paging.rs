//! Paging outside of long mode: with two levels of 32-bit entries (Intel SDM vol. 3, 4.3), or with PAE (4.4).

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::cpu::{CR0_WP, Cpu, EFER_NXE, Fault};
use crate::mmu::{ADDRESS, Access};

const CR4_PSE: u64 = 1 << 4;
const CR4_PAE: u64 = 1 << 5;

const PRESENT: u64 = 1;
const WRITABLE: u64 = 1 << 1;
const USER: u64 = 1 << 2;
const ACCESSED: u64 = 1 << 5;
const DIRTY: u64 = 1 << 6;
const LARGE: u64 = 1 << 7;

impl Cpu {
    /// The physical address of `address`, and whether its page can be written without changing its entry.
    pub(crate) fn walk_32(&mut self, address: u64, access: Access) -> Result<(u64, bool), Fault> {
        let is_pae = self.cr4 & CR4_PAE != 0;
        let (index_bits, entry_bytes) = if is_pae { (9, 8) } else { (10, 4) };
        let slot = |table: u64, shift: u64| {
            (table & ADDRESS) + (address >> shift & ((1 << index_bits) - 1)) * entry_bytes
        };
        let directory = match is_pae {
            true => self.table_entry((self.cr3 & 0xffff_ffe0) + (address >> 30) * 8, true),
            false => Some(self.cr3 & 0xffff_f000),
        };
        let Some(directory) = directory else {
            return self.page_fault(address, access, false);
        };
        let mut shift = 12 + index_bits;
        let upper_slot = slot(directory, shift);
        let Some(upper) = self.table_entry(upper_slot, is_pae) else {
            return self.page_fault(address, access, false);
        };
        let (mut leaf_slot, mut leaf) = (upper_slot, upper);
        if upper & LARGE == 0 || self.cr4 & (CR4_PSE | CR4_PAE) == 0 {
            shift = 12;
            leaf_slot = slot(upper, shift);
            let Some(entry) = self.table_entry(leaf_slot, is_pae) else {
                return self.page_fault(address, access, false);
            };
            leaf = entry;
            self.mark_entry(upper_slot, upper, ACCESSED);
        }
        let user = self.cpl == 3;
        let writable = upper & leaf & WRITABLE != 0 || (!user && self.cr0 & CR0_WP == 0);
        let allowed = match access {
            Access::Read => true,
            Access::Write => writable,
            Access::Execute => (upper | leaf) >> 63 == 0 || self.efer & EFER_NXE == 0,
        };
        if !allowed || (user && upper & leaf & USER == 0) {
            return self.page_fault(address, access, true);
        }
        let used = ACCESSED | if access == Access::Write { DIRTY } else { 0 };
        self.mark_entry(leaf_slot, leaf, used);
        let inside = (1 << shift) - 1;
        let physical = leaf & ADDRESS & !inside | address & inside;
        Ok((physical, writable && (leaf | used) & DIRTY != 0))
    }

    /// The entry at the physical address `slot`, which is aligned to its size, if it is present.
    fn table_entry(&self, slot: u64, is_pae: bool) -> Option<u64> {
        let at = self.machine.memory.host(slot)?;
        // SAFETY: the address is that of an aligned entry in guest memory.
        let entry = unsafe {
            match is_pae {
                true => AtomicU64::from_ptr(at.cast()).load(Ordering::Acquire),
                false => AtomicU32::from_ptr(at.cast())
                    .load(Ordering::Acquire)
                    .into(),
            }
        };
        (entry & PRESENT != 0).then_some(entry)
    }

    /// Sets `bits` in the entry at `slot`, unless another processor has replaced `entry` meanwhile.
    fn mark_entry(&self, slot: u64, entry: u64, bits: u64) {
        if entry & bits != bits
            && let Some(at) = self.machine.memory.host(slot)
        {
            // SAFETY: the address is that of an aligned entry in guest memory, whose low half has the bits.
            let low = unsafe { AtomicU32::from_ptr(at.cast()) };
            let is_same = |now: u32| u64::from(now ^ entry as u32) & !(ACCESSED | DIRTY) == 0;
            let mark = |now| is_same(now).then_some(now | bits as u32);
            let _ = low.try_update(Ordering::SeqCst, Ordering::SeqCst, mark);
            self.machine.mark_written(slot, self.id);
        }
    }
}
