//! Batches without digests (MIG-101).

use bytes::Bytes;

use super::populations::{Population, generate};
use super::*;

const PAGES: u64 = 200;
const ALL: [Run; 1] = [(0, PAGES)];

fn pair() -> (Pair, FakeMemory) {
    let mut pair = Pair::new(PAGES, Compression::Off);
    pair.encoder = pair.encoder.sending_direct(true);
    let source = FakeMemory::filled(&generate(Population::Random, 200, 1));
    source.write_zeros(70, 3).unwrap();
    (pair, source)
}

fn make_fast(pair: &mut Pair) {
    pair.encoder
        .codec_mut()
        .observe_together(1 << 30, Duration::from_secs(1));
}

#[test]
fn a_page_that_changes_while_it_is_copied_is_sent_again() {
    for chunk_bytes in [1400, 16_384, 61_963] {
        let (mut pair, source) = pair();
        make_fast(&mut pair);
        let mut wire = encode(&mut pair.encoder, &source, &ALL, 0);
        // The guest changes a byte of page 0, and then restores it.
        wire[1000] ^= 1;
        for mut chunk in wire.chunks(chunk_bytes).map(Bytes::copy_from_slice) {
            while let Some(batch) = pair.reader.next(&mut chunk).unwrap() {
                pair.decoder.apply(&batch, &pair.target).unwrap();
            }
        }
        assert_eq!(
            (pair.received.known(0), pair.target.touched()),
            (None, PAGES - 3)
        );
        pair.send(&source, &[(0, 1)], 1);
        assert!(pair.target.all() == source.all());
        // That round has left a base for deltas.
        source.change(0, |page| page[9] ^= 1);
        assert!(pair.send(&source, &[(0, 1)], 2) < 100);
        assert!(pair.target.all() == source.all());
    }
}

#[test]
fn pages_that_the_target_has_and_slow_links_use_digests() {
    let (mut pair, source) = pair();
    pair.send(&source, &ALL, 0);
    assert!(pair.received.known(0).is_some());
    make_fast(&mut pair);
    assert_eq!(pair.send(&source, &ALL, 0), 0);
}

#[test]
fn unchanged_pages_of_a_busy_guest_are_sent_once() {
    let (mut pair, source) = pair();
    make_fast(&mut pair);
    pair.encoder.expect_repeats(true);
    pair.send(&source, &ALL, 0);
    assert_eq!(pair.send(&source, &ALL, 1), 0);
}
