//! Digests of the content that the other side has of each page.
//!
//! A table covers RAM only: pages of disks lie beyond its end and always count as unknown.
//!
//! They take 8 bytes a page, 0.2 % of the guest's memory, and only for parts of memory that were
//! ever sent as something else than zeros. The same table serves when the guest returns: the
//! digests of what arrived with it describe what the former source still has.
//!
//! xxh3 is no cryptographic hash. To make two contents of one page collide, a guest would have to
//! guess the seed, which is new for each migration, and it would only harm itself.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use twox_hash::XxHash3_64;

use crate::PAGE_BYTES;

/// Pages in a chunk, the unit in which the table is allocated: 16 MiB of guest memory, 32 KiB of
/// digests.
const CHUNK_PAGES: u64 = 4096;

/// The seed for all digests of a migration; both sides know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DigestSeed(pub u64);

impl DigestSeed {
    /// The digest of a page's content; never 0, which stands for "unknown".
    #[must_use]
    pub fn digest(self, page: &[u8]) -> u64 {
        // This crate's xxh3 uses AVX2 where the processor has it.
        XxHash3_64::oneshot_with_seed(self.0, page).max(1)
    }
}

/// The digest of each page's content at the other side, where known. Shared by all streams.
#[derive(Debug)]
pub struct DigestTable {
    seed: DigestSeed,
    pages: u64,
    zero: u64,
    chunks: Box<[OnceLock<Box<[AtomicU64]>>]>,
}

impl DigestTable {
    /// An empty table for a guest with `pages` pages.
    #[must_use]
    pub fn new(pages: u64, seed: DigestSeed) -> Self {
        Self {
            seed,
            pages,
            zero: seed.digest(&[0; PAGE_BYTES]),
            chunks: (0..pages.div_ceil(CHUNK_PAGES))
                .map(|_| OnceLock::new())
                .collect(),
        }
    }

    /// The number of pages of the guest.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.pages
    }

    /// The seed of the digests.
    #[must_use]
    pub fn seed(&self) -> DigestSeed {
        self.seed
    }

    /// The digest of a page of zeros.
    #[must_use]
    pub fn zero(&self) -> u64 {
        self.zero
    }

    /// The digest of the other side's content of `page`; `None` if unknown, or if the guest has no
    /// such page.
    #[must_use]
    pub fn known(&self, page: u64) -> Option<u64> {
        if page >= self.pages {
            return None;
        }
        let chunk = self.chunks.get((page / CHUNK_PAGES) as usize)?.get()?;
        let digest = chunk[(page % CHUNK_PAGES) as usize].load(Ordering::Relaxed);
        (digest != 0).then_some(digest)
    }

    /// Records the digest of the other side's content of `page`; does nothing if the guest has no
    /// such page.
    pub fn note(&self, page: u64, digest: u64) {
        if page >= self.pages {
            return;
        }
        let chunk = self.chunks[(page / CHUNK_PAGES) as usize]
            .get_or_init(|| (0..CHUNK_PAGES).map(|_| AtomicU64::new(0)).collect());
        chunk[(page % CHUNK_PAGES) as usize].store(digest, Ordering::Relaxed);
    }

    /// Records that the other side has zeros in `count` pages from `first` on. Allocates nothing:
    /// where only zeros were ever sent the pages stay unknown, and sending zeros again costs next
    /// to nothing.
    pub fn note_zeros(&self, first: u64, count: u64) {
        self.store_where_allocated(first, count, self.zero);
    }

    /// Forgets the other side's content of `count` pages from `first` on: it may never have
    /// arrived, or was discarded there (MIG-76).
    pub fn forget(&self, first: u64, count: u64) {
        self.store_where_allocated(first, count, 0);
    }

    /// Bytes that the table takes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        let allocated = self.chunks.iter().filter(|c| c.get().is_some()).count() as u64;
        allocated * CHUNK_PAGES * 8 + size_of_val(&*self.chunks) as u64
    }

    fn store_where_allocated(&self, first: u64, count: u64, digest: u64) {
        let end = first.saturating_add(count).min(self.pages);
        let mut page = first;
        while page < end {
            let chunk_end = ((page / CHUNK_PAGES + 1) * CHUNK_PAGES).min(end);
            if let Some(chunk) = self.chunks[(page / CHUNK_PAGES) as usize].get() {
                let from = (page % CHUNK_PAGES) as usize;
                for slot in &chunk[from..from + (chunk_end - page) as usize] {
                    slot.store(digest, Ordering::Relaxed);
                }
            }
            page = chunk_end;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: DigestSeed = DigestSeed(7);

    #[test]
    fn a_table_knows_what_was_noted_and_nothing_else() {
        let table = DigestTable::new(10_000, SEED);
        table.note(5000, 42);
        table.note(10_000, 42);
        assert_eq!(table.known(5000), Some(42));
        assert_eq!(table.known(5001), None);
        assert_eq!(table.known(10_000), None);
        table.forget(0, u64::MAX);
        assert_eq!(table.known(5000), None);
    }

    #[test]
    fn zeros_replace_what_was_known_and_allocate_nothing() {
        let table = DigestTable::new(1 << 20, SEED);
        let empty = table.memory_bytes();
        table.note_zeros(0, 1 << 20);
        assert_eq!(table.memory_bytes(), empty);
        table.note(4095, 42);
        table.note_zeros(4095, 2);
        assert_eq!(table.known(4095), Some(table.zero()));
        assert_eq!(table.known(4096), None, "its chunk was never needed");
    }

    #[test]
    fn a_full_table_takes_two_thousandths_of_the_guest() {
        let pages = 1 << 18;
        let table = DigestTable::new(pages, SEED);
        (0..pages).for_each(|page| table.note(page, 1));
        let guest = pages * PAGE_BYTES as u64;
        assert!(
            table.memory_bytes() * 1000 <= guest * 2,
            "{}",
            table.memory_bytes()
        );
    }
}
