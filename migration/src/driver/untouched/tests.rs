//! A guest of 1 TiB that has touched three pages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::*;
use crate::driver::{rounds::UnderWay, verify};
use crate::page::{CodecChooser, Compression, DigestSeed, DigestTable, PageEncoder, SentPages};
use crate::ports::{PAGE_BYTES, PortError};

const PAGES: u64 = 1 << 28;
const TOUCHED: [u64; 3] = [5, PAGES / 3, PAGES - 1];

struct Large {
    touched: PageSet,
    read_pages: AtomicU64,
}

fn large() -> Large {
    let mut touched = PageSet::empty(PAGES);
    for page in TOUCHED {
        touched.insert(page);
    }
    Large {
        touched,
        read_pages: AtomicU64::new(0),
    }
}

impl GuestMemory for Large {
    fn pages(&self) -> u64 {
        PAGES
    }

    fn read(&self, first: u64, bytes: &mut [u8]) -> Result<(), PortError> {
        for (page, bytes) in (first..).zip(bytes.chunks_mut(PAGE_BYTES)) {
            let read = self.read_pages.fetch_add(1, Ordering::Relaxed);
            assert!(read < 8192, "untouched memory is read");
            bytes.fill(self.touched.contains(page).into());
        }
        Ok(())
    }

    fn write(&self, _: u64, _: &[u8]) -> Result<(), PortError> {
        Err("read only".into())
    }

    fn write_zeros(&self, _: u64, _: u64) -> Result<(), PortError> {
        Err("read only".into())
    }

    fn is_untouched(&self, first: u64, count: u64) -> bool {
        let next = self.touched.next_run(first);
        next.is_none_or(|(page, _)| page >= first + count)
    }
}

#[test]
fn a_round_takes_holes_in_few_steps_and_sends_a_page_that_is_touched_meanwhile() {
    // A later round has all memory after a reset of the guest.
    for number in [0, 1] {
        let mut memory = large();
        let sent = SentPages::new(Arc::new(DigestTable::new(PAGES, DigestSeed(1))), 0);
        let codec = CodecChooser::new(Compression::Off);
        let mut encoder = PageEncoder::new(Arc::new(sent), codec, Box::new(|| Duration::ZERO));
        let round = UnderWay::of(number + 1, PageSet::full(PAGES));
        let (mut next, mut steps) = (0, 0);
        while let [(first, count)] = round.take(&memory)[..] {
            assert_eq!(first, next);
            (next, steps) = (first + count, steps + 1);
            if steps == 2 {
                assert!(count >= HOLE_PAGES);
                memory.touched.insert(first + count / 2);
            }
            encoder
                .encode(&memory, [(first, count)], number, &mut Vec::new())
                .unwrap();
        }
        assert!(steps < 600, "{steps}");
        let stats = encoder.stats();
        assert_eq!(
            (next, stats.raw.pages, stats.zero.pages),
            (PAGES, 4, PAGES - 4)
        );
    }
}

#[test]
fn verification_covers_holes_with_few_digests() {
    let digests = verify::digests(&large(), &PageSet::full(PAGES)).unwrap();
    assert!(digests.len() < 4500, "{}", digests.len());
    assert_eq!(digests.iter().map(|of| of.run.count).sum::<u64>(), PAGES);
    let mut target = large();
    assert_eq!(verify::wrong(&target, &digests).unwrap(), 0);
    target.touched.insert(PAGES / 2);
    target.touched.remove_run(TOUCHED[1], 1);
    assert_eq!(verify::wrong(&target, &digests).unwrap(), 2);
}

#[test]
fn retained_pages_between_holes_are_noted() {
    let table = DigestTable::new(PAGES, DigestSeed(1));
    verify::note(&large(), &table).unwrap();
    assert!(TOUCHED.iter().all(|&page| table.known(page).is_some()));
}

#[test]
fn a_forecast_samples_only_around_touched_memory() {
    let memory = large();
    let pages = pages_to_sample(&memory);
    assert!(pages.contains_all(&memory.touched));
    assert_eq!(pages.count(), 3 * HOLE_PAGES);
}
