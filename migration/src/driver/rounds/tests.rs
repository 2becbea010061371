//! Rounds over a real link with several loops.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use super::*;
use crate::driver::queue::SHARE_PAGES;
use crate::fake_memory::{Ram, ReadOnly};
use crate::page::{BatchReader, Compression, DigestSeed, DigestTable, PAGE_VERSIONS, PageDecoder};
use crate::transport::tests::{link, link_with};
use crate::transport::{BulkReceiver, Tuning};

const PAGES: u64 = 4096;
const LOOPS: usize = 3;
const PATIENCE: Duration = Duration::from_secs(60);

fn digests() -> Arc<DigestTable> {
    Arc::new(DigestTable::new(PAGES, DigestSeed(7)))
}

/// Applies the batches of a stream, and tells of each.
async fn apply(
    (stream, mut bulk): (usize, BulkReceiver),
    memory: Arc<Ram>,
    applied: mpsc::Sender<usize>,
) {
    let mut batches = BatchReader::new(PAGE_VERSIONS.newest(), PAGES);
    let (mut decoder, mut buffer) = (PageDecoder::new(digests()), vec![0; 1 << 16]);
    while let Ok(read @ 1..) = bulk.read(&mut buffer).await {
        let mut input = &buffer[..read];
        while let Some(batch) = batches.next(&mut input).unwrap() {
            decoder.apply(&batch, &*memory).unwrap();
            applied.send(stream).await.unwrap();
        }
    }
}

#[tokio::test]
async fn loops_that_join_and_leave_a_round_send_each_page_once_and_count_their_batches() {
    // This comes first: an open link would time out while its thread computes.
    // Every seventh page is zero, so that batches are not the pieces that are read.
    let byte = |at: usize| (at / PAGE_BYTES % 7 * (at / PAGE_BYTES + at) % 251) as u8;
    let content: Vec<u8> = (0..PAGES as usize * PAGE_BYTES).map(byte).collect();
    let here: Arc<dyn GuestMemory> = Ram::with(content.clone());
    let there = Ram::with(vec![1; content.len()]);
    let tuning = Tuning {
        bulk_streams: 6,
        bulk_connections: LOOPS as u8,
        // Slow enough for the round to outlast all changes.
        stream_window_bytes: 64 << 10,
        stall_limit: PATIENCE,
        ..Tuning::default()
    };
    let (source, target, _receiver, _dialer) = link_with(tuning.clone(), tuning).await;
    // Bounded, so that the round cannot run ahead of the test.
    let (applied, mut arrivals) = mpsc::channel(1);
    let mut readers = JoinSet::new();
    for stream in target.bulk.into_iter().enumerate() {
        readers.spawn(apply(stream, there.clone(), applied.clone()));
    }
    let sent = Arc::new(SentPages::new(digests(), 0));
    let codec = CodecChooser::new(Compression::Off);
    let rounds = Rounds::start(source.bulk, &here, &sent, &codec);
    let set = |count| *locked(&rounds.loops.deciding) = LoopCount::new(count, count);
    set(1);
    let mut round = tokio::spawn(rounds.send(1, PageSet::full(PAGES), None));
    let mut batches = vec![0; 6];
    let mut arrive = async |batches: &mut Vec<u64>| {
        let next = tokio::time::timeout(PATIENCE, arrivals.recv()).await;
        batches[next.unwrap().unwrap()] += 1;
    };
    arrive(&mut batches).await;
    assert_eq!(batches, [1, 0, 0, 0, 0, 0]);
    set(LOOPS);
    while batches[..LOOPS].contains(&0) {
        arrive(&mut batches).await;
    }
    set(1);
    let round = loop {
        tokio::select! {
            sent = &mut round => break sent.unwrap().unwrap(),
            () = arrive(&mut batches) => {}
        }
    };
    while batches.iter().sum::<u64>() < round.batches.iter().sum() {
        arrive(&mut batches).await;
    }
    assert_eq!((round.pages, round.left), (PAGES, None));
    assert_eq!(round.batches, batches);
    assert!(!batches.contains(&0), "streams take turns: {batches:?}");
    assert!(*there.bytes.lock().unwrap() == content);
}

#[tokio::test]
async fn a_connection_gets_its_thread_while_no_page_has_to_be_sent() {
    let (source, _target, _receiver, _dialer) = link().await;
    let known = digests();
    (0..PAGES).for_each(|page| known.note(page, known.zero()));
    // Zeros. The first read starts another task on its thread, and each notes whether that has run.
    let (other, other_has_run) = (OnceLock::new(), Arc::new(AtomicBool::new(false)));
    let noted = other_has_run.clone();
    let memory: Arc<dyn GuestMemory> = Arc::new(ReadOnly::new(PAGES, move |_, bytes| {
        let other = other.get_or_init(|| tokio::spawn(async {}));
        noted.store(other.is_finished(), Ordering::Relaxed);
        bytes.fill(0);
    }));
    let sent = Arc::new(SentPages::new(known, 0));
    let codec = CodecChooser::new(Compression::Auto);
    let rounds = Rounds::start(source.bulk, &memory, &sent, &codec);
    let round = rounds.send(1, PageSet::full(PAGES), None).await.unwrap();
    assert_eq!(round.pages, 0);
    assert!(other_has_run.load(Ordering::Relaxed));
}

/// A little content in each page up to `content_pages`, then zeros.
fn read_sparse(content_pages: u64, first: u64, bytes: &mut [u8]) {
    bytes.fill(0);
    for (page, bytes) in (first..content_pages).zip(bytes.chunks_mut(PAGE_BYTES)) {
        for (index, word) in (0..8).zip(bytes.chunks_mut(8)) {
            let random = DigestSeed(page * 8 + index).digest(&[0; PAGE_BYTES]);
            word.copy_from_slice(&random.to_le_bytes());
        }
    }
}

#[tokio::test]
async fn pages_are_held_for_a_burst_only_until_memory_is_empty() {
    let (source, _target, _receiver, _dialer) = link().await;
    // What the link was given before each share.
    let before_share = Arc::new(Mutex::new(Vec::new()));
    let (noted, given) = (before_share.clone(), source.bulk[0].written().clone());
    let memory: Arc<dyn GuestMemory> = Arc::new(ReadOnly::new(PAGES, move |first, bytes| {
        if first.is_multiple_of(SHARE_PAGES) {
            noted.lock().unwrap().push(given.bytes());
        }
        // All of it fits into QUIC's buffer, so no write waits and the fifth share begins a burst.
        read_sparse(5 * SHARE_PAGES, first, bytes);
    }));
    let sent = SentPages::new(digests(), 0);
    let mut codec = CodecChooser::new(Compression::Auto);
    // Two slow writes end the fast start.
    (0..2).for_each(|_| codec.observe_write(1 << 20, 1 << 20, PATIENCE));
    codec.observe_link(2 << 20, PATIENCE, true);
    let rounds = Rounds::start(source.bulk, &memory, &Arc::new(sent), &codec);
    rounds.send(1, PageSet::full(PAGES), None).await.unwrap();
    let written = before_share.lock().unwrap().clone();
    let share = written[1];
    let shares = written.iter().map(|bytes| (bytes + share / 2) / share);
    assert_eq!(shares.collect::<Vec<_>>(), [0, 1, 2, 3, 4, 4, 5, 5]);
}
