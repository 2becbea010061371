//! Sends pages from one memory to another, and feeds the decoder hostile input.

mod bench;
mod direct;
mod golden;
mod hostile;
pub(crate) mod memory;
pub(crate) mod populations;
mod round_trip;

use std::sync::Arc;
use std::time::Duration;

use self::memory::FakeMemory;
use super::*;
use crate::GuestMemory;

const SEED: DigestSeed = DigestSeed(0x5eed);

/// Source and target of one stream, with a wire between.
struct Pair {
    encoder: PageEncoder,
    reader: BatchReader,
    decoder: PageDecoder,
    sent: Arc<SentPages>,
    received: Arc<DigestTable>,
    target: FakeMemory,
}

impl Pair {
    fn new(pages: u64, compression: Compression) -> Self {
        Self::with_copies(pages, compression, DEFAULT_COPIES_BYTES)
    }

    fn with_copies(pages: u64, compression: Compression, copies_bytes: u64) -> Self {
        let (sent, received) = (nothing_sent(pages, copies_bytes), digests(pages));
        Self {
            encoder: encoder(Arc::clone(&sent), compression),
            reader: BatchReader::new(1, pages),
            decoder: PageDecoder::new(Arc::clone(&received)),
            sent,
            received,
            target: FakeMemory::new(pages),
        }
    }

    /// Sends pages; returns the bytes on the wire.
    fn send(&mut self, source: &FakeMemory, runs: &[Run], round: u32) -> u64 {
        let wire = encode(&mut self.encoder, source, runs, round);
        self.receive(&wire);
        wire.len() as u64
    }

    /// Applies the batches that `input` completes.
    fn receive(&mut self, mut input: &[u8]) {
        while let Some(batch) = self.reader.next(&mut input).unwrap() {
            self.decoder.apply(&batch, &self.target).unwrap();
        }
    }
}

fn digests(pages: u64) -> Arc<DigestTable> {
    Arc::new(DigestTable::new(pages, SEED))
}

fn nothing_sent(pages: u64, copies_bytes: u64) -> Arc<SentPages> {
    Arc::new(SentPages::new(digests(pages), copies_bytes))
}

/// The next bytes of the stream of `encoder`.
fn encode(encoder: &mut PageEncoder, source: &FakeMemory, runs: &[Run], round: u32) -> Vec<u8> {
    let (runs, mut wire) = (runs.iter().copied(), Vec::new());
    encoder.encode(source, runs, round, &mut wire).unwrap();
    wire
}

/// An encoder with a clock by which each compression takes a millisecond.
fn encoder(sent: Arc<SentPages>, compression: Compression) -> PageEncoder {
    let ticks = std::sync::atomic::AtomicU64::new(0);
    let clock =
        move || Duration::from_millis(ticks.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
    PageEncoder::new(sent, CodecChooser::new(compression), Box::new(clock))
}

/// The bytes to which an encoder turns all of `source` without compression.
fn encoded(source: &FakeMemory) -> Vec<u8> {
    let mut encoder = encoder(nothing_sent(source.pages(), 0), Compression::Off);
    encode(&mut encoder, source, &[(0, source.pages())], 0)
}
