//! Returns memory to the host that the guest says it does not need.
//!
//! Nothing is returned while the dirty log is on or pages are missing. A migration could read a page just before it becomes a
//! hole, and in post-copy a hole means a page that has not arrived. A later migration skips the holes as it skips all zeros.

use std::sync::{Arc, Mutex, Weak};

use vm_memory::bitmap::Bitmap;
use vm_memory::{GuestAddress, GuestMemoryBackend};

use super::GuestRam;
use super::layout::{FIRMWARE_START, PAGE_SIZE};
use super::untracked::UntrackedWriter;
use crate::locked;

/// Punches holes in a guest's memory.
pub struct Discarder {
    ram: Arc<GuestRam>,
    busy: Mutex<()>,
}

impl Discarder {
    /// Registers itself as a writer that the dirty log does not see.
    pub fn new(ram: &Arc<GuestRam>) -> Arc<Self> {
        let discarder = Arc::new(Self {
            ram: ram.clone(),
            busy: Mutex::default(),
        });
        let writer: Weak<Self> = Arc::downgrade(&discarder);
        ram.untracked_writers().register(writer);
        discarder
    }

    /// Discards the whole pages in `len` bytes from the guest physical `address` on, which then read as zeros. Ignores what is
    /// not RAM. Returns false if nothing can be discarded now.
    pub fn discard(&self, address: u64, len: u64) -> bool {
        let _busy = locked(&self.busy);
        if !self.ram.untracked_writers().are_allowed() {
            return false;
        }
        let end = address.saturating_add(len) / PAGE_SIZE * PAGE_SIZE;
        for slot in self
            .ram
            .slots()
            .iter()
            .filter(|slot| slot.guest_address != FIRMWARE_START)
        {
            let to = end.min(slot.guest_address + slot.len);
            let from = address
                .max(slot.guest_address)
                .min(to)
                .next_multiple_of(PAGE_SIZE);
            if from >= to {
                continue;
            }
            let inside = from - slot.guest_address;
            let first = slot.first_page + inside / PAGE_SIZE;
            self.ram
                .disk_hints()
                .clear(first..first + (to - from) / PAGE_SIZE);
            if let Err(error) = self.ram.punch(first * PAGE_SIZE, to - from) {
                tracing::debug!(%error, "cannot return guest memory to the host");
            }
            // The emulator may have translated code from these pages.
            if let Some(region) = self.ram.memory().find_region(GuestAddress(from)) {
                region
                    .get_mmap()
                    .bitmap()
                    .mark_dirty(inside as usize, (to - from) as usize);
            }
        }
        true
    }
}

impl UntrackedWriter for Discarder {
    fn suspend(&self) {
        drop(self.busy.lock());
    }

    fn allow(&self) {}
}
