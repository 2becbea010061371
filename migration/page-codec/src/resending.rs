//! Estimates what it costs to send pages again, from a sample.

use godwit_proto::PageSet;

use super::cache::Delta;
use super::sent::SentPages;
use crate::{GuestMemory, PAGE_BYTES};

/// Pages that are read.
const SAMPLE: u64 = 64;
/// The fewest of them that must have changed to say anything.
const LEAST: u32 = 8;

impl SentPages {
    /// Whether most of `pages` that changed since they were sent have to be sent whole, because differences to what the
    /// target has would be too long. `false` if that is not known.
    pub fn go_whole_again(&self, memory: &dyn GuestMemory, pages: &PageSet) -> bool {
        let apart = (pages.count() / SAMPLE).max(1);
        let (mut changed, mut whole) = (0, 0);
        let mut bytes = vec![0; PAGE_BYTES];
        let mut delta = Vec::new();
        let each = pages.runs().flat_map(|(first, count)| first..first + count);
        // Others are read from disks.
        let in_ram = each.take_while(|page| *page < memory.ram_pages());
        for page in in_ram.step_by(apart as usize) {
            let Some(known) = self.digests().known(page) else {
                continue;
            };
            if memory.read(page, &mut bytes).is_err()
                || self.digests().seed().digest(&bytes) == known
            {
                continue;
            }
            delta.clear();
            match self.parts.encode(page, known, &bytes, &mut delta) {
                Delta::NoBase => continue,
                Delta::TooLong => whole += 1,
                Delta::Made => {}
            }
            changed += 1;
        }
        changed >= LEAST && whole * 2 > changed
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::super::tests::memory::FakeMemory;
    use super::super::{
        CodecChooser, Compression, DEFAULT_COPIES_BYTES, DigestSeed, DigestTable, PageEncoder,
    };
    use super::*;

    const PAGES: u64 = 1000;

    #[test]
    fn pages_go_whole_again_when_most_of_their_content_has_changed() {
        let bytes: Vec<u8> = (0..PAGES as usize * PAGE_BYTES)
            .map(|at| (at / 7 + at / PAGE_BYTES) as u8)
            .collect();
        let memory = FakeMemory::filled(&bytes);
        let digests = Arc::new(DigestTable::new(PAGES, DigestSeed(5)));
        let sent = Arc::new(SentPages::new(digests, DEFAULT_COPIES_BYTES));
        let all = PageSet::full(PAGES);
        assert!(!sent.go_whole_again(&memory, &all), "nothing was sent");

        let codec = CodecChooser::new(Compression::Off);
        let mut encoder = PageEncoder::new(sent.clone(), codec, Box::new(|| Duration::ZERO));
        let encoded = encoder.encode(&memory, all.runs(), 0, &mut Vec::new());
        encoded.unwrap();
        assert!(!sent.go_whole_again(&memory, &all), "nothing has changed");

        let change = |bytes: usize| {
            for page in 0..PAGES {
                memory.change(page, |content| {
                    for byte in &mut content[..bytes] {
                        *byte = byte.wrapping_add(1);
                    }
                });
            }
        };
        change(8);
        assert!(!sent.go_whole_again(&memory, &all), "a few bytes of each");
        change(PAGE_BYTES / 2);
        assert!(sent.go_whole_again(&memory, &all), "half of each");
        assert!(!sent.go_whole_again(&memory, &PageSet::empty(PAGES)));
    }
}
