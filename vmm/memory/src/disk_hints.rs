//! Where on a disk each page of memory was last read from or written to (MIG-110).
//!
//! A hint is never checked or updated when the guest changes the page or the block: whoever uses it compares the contents. The
//! table takes 8 bytes per page, and only for those parts of memory that a disk request has touched.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use super::MemorySlot;
use super::layout::PAGE_SIZE;
use crate::locked;

const SECTOR_BYTES: u64 = 512;
/// The unit of allocation: 32 KiB of hints for 16 MiB of memory.
const CHUNK_PAGES: u64 = 4096;
/// An entry has the sector in these low bits, and the disk's number above them. Disks are numbered from 1, so 0 is no hint.
const SECTOR_BITS: u32 = 52;
const MAX_DISKS: usize = (1 << (u64::BITS - SECTOR_BITS)) - 1;

/// The hints of one guest.
pub struct DiskHints {
    slots: Vec<MemorySlot>,
    pages: u64,
    chunks: Box<[OnceLock<Box<[AtomicU64]>>]>,
    disks: Mutex<Vec<String>>,
}

/// Records the hints of one disk.
#[derive(Clone)]
pub struct HintRecorder {
    hints: Arc<DiskHints>,
    disk: u64,
}

impl DiskHints {
    pub(crate) fn new(slots: &[MemorySlot]) -> Arc<Self> {
        let pages = slots.iter().map(|slot| slot.len / PAGE_SIZE).sum::<u64>();
        Arc::new(Self {
            slots: slots.to_vec(),
            pages,
            chunks: (0..pages.div_ceil(CHUNK_PAGES))
                .map(|_| OnceLock::new())
                .collect(),
            disks: Mutex::default(),
        })
    }

    /// The recorder of the disk with this ID; `None` after thousands of different IDs.
    pub fn recorder(self: &Arc<Self>, disk: &str) -> Option<HintRecorder> {
        let mut disks = locked(&self.disks);
        if disks.len() < MAX_DISKS && !disks.iter().any(|known| known == disk) {
            disks.push(disk.into());
        }
        let index = disks.iter().position(|known| known == disk)?;
        Some(HintRecorder {
            hints: self.clone(),
            disk: (index as u64 + 1) << SECTOR_BITS,
        })
    }

    /// Whether no page has ever had a hint.
    pub fn is_unused(&self) -> bool {
        self.chunks.iter().all(|chunk| chunk.get().is_none())
    }

    /// The hints of `pages` for each disk that has any, as (page, sector) with rising pages.
    pub fn by_disk(&self, pages: Range<u64>) -> Vec<(String, Vec<(u64, u64)>)> {
        let disks = locked(&self.disks).clone();
        let mut all: Vec<_> = disks.into_iter().map(|id| (id, Vec::new())).collect();
        for (page, entry) in self.entries(pages) {
            let entry = entry.load(Ordering::Relaxed);
            let index = ((entry >> SECTOR_BITS) as usize).wrapping_sub(1);
            if let Some((_, hints)) = all.get_mut(index) {
                hints.push((page, entry % (1 << SECTOR_BITS)));
            }
        }
        all.retain(|(_, hints)| !hints.is_empty());
        all
    }

    /// Removes the hints of pages that were returned to the host. Reading them would allocate them again.
    pub(crate) fn clear(&self, pages: Range<u64>) {
        self.entries(pages)
            .for_each(|(_, entry)| entry.store(0, Ordering::Relaxed));
    }

    /// The allocated entries of `pages`.
    fn entries(&self, pages: Range<u64>) -> impl Iterator<Item = (u64, &AtomicU64)> {
        let (start, end) = (pages.start, pages.end.min(self.pages));
        (start / CHUNK_PAGES..end.div_ceil(CHUNK_PAGES))
            .filter_map(|index| Some((index * CHUNK_PAGES, self.chunks[index as usize].get()?)))
            .flat_map(move |(base, chunk)| {
                let inside = start.max(base)..end.min(base + CHUNK_PAGES);
                inside.map(move |page| (page, &chunk[(page - base) as usize]))
            })
    }
}

impl HintRecorder {
    /// Records a transfer between `len` bytes at a guest physical `address`, and the disk from byte `offset` on.
    pub fn record_transfer(&self, address: u64, len: u64, offset: u64) {
        let skipped = address.wrapping_neg() % PAGE_SIZE;
        let count = len.saturating_sub(skipped) / PAGE_SIZE;
        let offset = offset.saturating_add(skipped);
        if count == 0 || !offset.is_multiple_of(SECTOR_BYTES) {
            return;
        }
        let address = address.saturating_add(skipped);
        for slot in &self.hints.slots {
            let inside = address.wrapping_sub(slot.guest_address);
            if inside < slot.len {
                let count = count.min((slot.len - inside) / PAGE_SIZE);
                let first = slot.first_page + inside / PAGE_SIZE;
                return self.record(first, count, offset / SECTOR_BYTES);
            }
        }
    }

    /// Records that `count` pages from `first` on are on the disk from `sector` on. Ignores what is out of range.
    pub fn record(&self, first: u64, count: u64, sector: u64) {
        let pages = first..first.saturating_add(count).min(self.hints.pages);
        let sectors = (sector..1 << SECTOR_BITS).step_by((PAGE_SIZE / SECTOR_BYTES) as usize);
        for (page, sector) in pages.zip(sectors) {
            let chunk = self.hints.chunks[(page / CHUNK_PAGES) as usize]
                .get_or_init(|| (0..CHUNK_PAGES).map(|_| AtomicU64::new(0)).collect());
            chunk[(page % CHUNK_PAGES) as usize].store(self.disk | sector, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::discard::Discarder;
    use crate::{GuestRam, HugePages};

    #[test]
    fn whole_pages_of_a_transfer_get_hints_until_they_are_discarded() {
        let ram = std::sync::Arc::new(GuestRam::allocate(8 << 30, HugePages::None).unwrap());
        let hints = ram.disk_hints();
        let [root, data] = ["root", "data"].map(|id| hints.recorder(id).unwrap());
        root.record_transfer(0x1200, 0x1000, 0);
        root.record_transfer(0x1100, 0x8000, 0);
        root.record_transfer(u64::MAX - 9, u64::MAX, u64::MAX);
        root.record(u64::MAX, u64::MAX, 0);
        root.record(0, 1, u64::MAX);
        assert!(hints.is_unused());

        root.record_transfer(0x1e00, 0x2400, 512);
        let high = ram
            .slots()
            .iter()
            .find(|slot| slot.guest_address == 1 << 32)
            .unwrap();
        data.record_transfer(1 << 32, 0x1000, 1 << 40);
        let on_data = ("data".to_owned(), vec![(high.first_page, 1 << 31)]);
        let on_root = ("root".to_owned(), vec![(2, 2), (3, 10)]);
        assert_eq!(hints.by_disk(0..u64::MAX), [on_root, on_data.clone()]);
        // As before post-copy, which brings the page back.
        ram.punch(0x3000, 0x1000).unwrap();
        assert!(Discarder::new(&ram).discard(0x2000, 0x1000));
        assert_eq!(hints.by_disk(0..9), [("root".to_owned(), vec![(3, 10)])]);
        assert_eq!(hints.by_disk(4..u64::MAX), [on_data]);
    }
}
