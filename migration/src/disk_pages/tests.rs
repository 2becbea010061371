//! A simulation of the first two rounds, with a seeded order of the link's, the disk's and the guest's steps.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, mpsc};
use std::time::Duration;

use godwit_proto::migrate::DiskPagesFound;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::PageSet;
use crate::driver::UnderWay;
use crate::fake_memory::Ram;
use crate::page::{
    BatchReader, CodecChooser, Compression, DigestSeed, DigestTable, PAGE_VERSIONS, PageDecoder,
    PageEncoder, Run, SentPages,
};
use crate::ports::{DiskReader, GuestDisks, GuestMemory};
use crate::sim::Random;

const PAGES: u64 = 4096;
const SEED: DigestSeed = DigestSeed(7);
const WAIT: Duration = Duration::from_secs(60);

fn content(version: u64) -> [u8; PAGE_BYTES] {
    let mut page = [1; PAGE_BYTES];
    page[..8].copy_from_slice(&xxh3_64_with_seed(b"", version).to_le_bytes());
    page
}

/// One disk, whose block `n` has the content `n`.
#[derive(Default)]
struct Disks {
    hints: Mutex<Vec<(u64, u64)>>,
    blocks: Arc<Blocks>,
}

#[derive(Default)]
struct Blocks {
    /// One block in so many has another content, and another cannot be read.
    wrong_every: AtomicU64,
    hangs: Mutex<bool>,
    changed: Condvar,
}

impl Blocks {
    fn hang(&self, hangs: bool) {
        *self.hangs.lock().unwrap() = hangs;
        self.changed.notify_all();
    }
}

impl GuestDisks for Disks {
    fn has_hints(&self) -> bool {
        true
    }

    fn hints(&self, pages: Range<u64>) -> Vec<(String, Vec<(u64, u64)>)> {
        let mut hints = self.hints.lock().unwrap().clone();
        hints.retain(|(page, _)| pages.contains(page));
        hints.sort_unstable();
        vec![("root".into(), hints)]
    }

    fn add_hints(&self, _: &str, runs: &[DiskRun]) {
        self.hints.lock().unwrap().extend(hints_of(runs));
    }

    fn reader(&self, disk: &str) -> Option<DiskReader> {
        let blocks = self.blocks.clone();
        (disk == "root").then_some(Box::new(move |offset, bytes| {
            drop(
                blocks
                    .changed
                    .wait_while(blocks.hangs.lock().unwrap(), |hangs| *hangs),
            );
            let every = blocks.wrong_every.load(Ordering::Relaxed);
            for (block, bytes) in (offset / PAGE_BYTES as u64..).zip(bytes.as_chunks_mut().0) {
                *bytes = content(block);
                match block.checked_rem(every) {
                    Some(0) => bytes[99] ^= 1,
                    Some(500) => return Err(std::io::Error::other("bad sector")),
                    _ => {}
                }
            }
            Ok(())
        }))
    }
}

struct World {
    source: Arc<Ram>,
    target: Arc<Ram>,
    disks: [Arc<Disks>; 2],
    digests: [Arc<DigestTable>; 2],
    encoder: PageEncoder,
    reader: BatchReader,
    decoder: PageDecoder,
    filler: Filler,
    answers: mpsc::Receiver<DiskPagesFound>,
    sent_pages: u64,
}

impl World {
    /// Three quarters of the pages are a cache of the disk, in runs of four. The target has old data everywhere.
    fn new() -> Self {
        let block = |page: u64| page / 4 * 797 % (PAGES / 4) * 4 + page % 4;
        let source = Ram::with(
            (0..PAGES)
                .map(block)
                .map(content)
                .collect::<Vec<_>>()
                .concat(),
        );
        let target = Ram::with(vec![9; PAGES as usize * PAGE_BYTES]);
        let disks: [Arc<Disks>; 2] = Default::default();
        let cached = (0..PAGES).filter(|page| page / 4 % 4 > 0);
        *disks[0].hints.lock().unwrap() = cached
            .map(|page| (page, block(page) * PAGE_SECTORS))
            .collect();
        let digests = [(); 2].map(|()| Arc::new(DigestTable::new(PAGES, SEED)));
        let sent = Arc::new(SentPages::new(digests[0].clone(), 1 << 20));
        let (answer, answers) = mpsc::channel();
        Self {
            encoder: PageEncoder::new(
                sent,
                CodecChooser::new(Compression::Off),
                Box::new(|| Duration::ZERO),
            ),
            reader: BatchReader::new(PAGE_VERSIONS.newest(), PAGES),
            decoder: PageDecoder::new(digests[1].clone()),
            filler: Filler::new(
                target.clone(),
                digests[1].clone(),
                disks[1].clone(),
                move |found| drop(answer.send(found)),
            ),
            source,
            target,
            disks,
            digests,
            answers,
            sent_pages: 0,
        }
    }

    fn send(&mut self, runs: impl IntoIterator<Item = Run>, round: u32) {
        let mut wire = Vec::new();
        self.encoder
            .encode(&*self.source, runs, round, &mut wire)
            .unwrap();
        let mut input = &wire[..];
        while let Some(batch) = self.reader.next(&mut input).unwrap() {
            self.sent_pages += u64::from(batch.header.pages);
            self.decoder.apply(&batch, &*self.target).unwrap();
        }
    }

    /// Copies the memory. For each share of the link, the disk answers `disk_speed` requests and the guest makes `writes`.
    fn migrate(&mut self, random: &mut Random, disk_speed: u64, writes: u64) -> Savings {
        let round = UnderWay::of(1, PageSet::full(PAGES));
        let mut referrer = Referrer::new(
            round.clone(),
            self.source.clone(),
            self.disks[0].clone(),
            self.digests[0].clone(),
        );
        let (mut requests, mut now) = (VecDeque::new(), Duration::ZERO);
        loop {
            for _ in 0..=disk_speed {
                while referrer.poll(now) {
                    requests.extend(referrer.request().unwrap());
                }
                let index = random.below(requests.len().max(1) as u64) as usize;
                if disk_speed > 0
                    && let Some(request) = requests.remove(index)
                {
                    self.filler.serve(request).unwrap();
                    referrer.answer(&self.answers.recv_timeout(WAIT).unwrap(), now);
                }
            }
            for _ in 0..writes {
                // Zeros, new data, or the content of some block.
                let page = [[0; PAGE_BYTES], content(random.below(2 * PAGES))]
                    [random.below(4).min(1) as usize];
                self.source.write(random.below(PAGES), &page).unwrap();
            }
            let runs = round.take(&*self.source);
            if runs.is_empty() {
                break;
            }
            round.note_content(runs.iter().map(|run| run.1).sum());
            self.send(runs, 0);
            now += Duration::from_millis(17);
        }
        // These are written but their answers come too late, or they hang until the end.
        let hangs = random.below(2) == 0;
        self.disks[1].blocks.hang(hangs);
        for request in requests {
            self.filler.serve(request).unwrap();
            assert!(hangs || self.answers.recv_timeout(WAIT).is_ok());
        }
        let savings = referrer.finish();
        self.filler.close();
        let mut next = round.queue().left().clone();
        for page in next.runs().map(|run| run.0) {
            self.source.write(page, &content(u64::MAX - page)).unwrap();
        }
        next.union(&self.source.dirty.lock().unwrap());
        self.send(next.runs(), 1);
        savings
    }

    /// Lets all reads end, and compares both ends.
    fn check(self) {
        self.disks[1].blocks.hang(false);
        drop(self.filler);
        while self.answers.recv_timeout(WAIT) != Err(mpsc::RecvTimeoutError::Disconnected) {}
        let memory = self.source.bytes.lock().unwrap();
        assert!(*memory == *self.target.bytes.lock().unwrap());
        for (page, bytes) in (0..).zip(memory.chunks(PAGE_BYTES)) {
            let known = self.digests.iter().filter_map(|table| table.known(page));
            assert!(
                known.into_iter().all(|digest| digest == SEED.digest(bytes)),
                "page {page}"
            );
        }
    }
}

#[test]
fn memory_arrives_whole_whatever_the_hints_and_the_targets_disk_say() {
    let seeds = std::env::var("GODWIT_DISK_PAGES_SEEDS").map_or(12, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let (mut world, mut random) = (World::new(), Random(seed));
        let wrong_every = [0, 1, 3, 1000][random.below(4) as usize];
        world.disks[1]
            .blocks
            .wrong_every
            .store(wrong_every, Ordering::Relaxed);
        let (disk_speed, writes) = (seed % 3, random.below(100));
        world.migrate(&mut random, disk_speed, writes);
        world.check();
    }
}

#[test]
fn a_fast_disk_spares_the_link_all_pages_with_a_hint_and_the_target_keeps_the_hints() {
    let mut world = World::new();
    let savings = world.migrate(&mut Random(1), 32, 0);
    assert_eq!(
        (savings.found_pages, world.sent_pages),
        (PAGES / 4 * 3, PAGES / 4)
    );
    assert!(savings.wire_bytes < savings.found_pages * 16);
    assert_eq!(
        remaining_hints(&*world.disks[0], &savings.checked).count(),
        0
    );
    assert_eq!(
        world.disks[0].hints(0..PAGES),
        world.disks[1].hints(0..PAGES)
    );
    world.check();
}

#[test]
fn a_hanging_disk_costs_a_few_requests_and_the_hints_still_arrive() {
    let mut world = World::new();
    let savings = world.migrate(&mut Random(1), 0, 0);
    assert_eq!((savings.found_pages, world.sent_pages), (0, PAGES));
    assert!(savings.wire_bytes < 1000, "{savings:?}");
    world.disks[1].hints.lock().unwrap().clear();
    for request in remaining_hints(&*world.disks[0], &savings.checked) {
        world.filler.serve(request).unwrap();
    }
    assert_eq!(
        world.disks[0].hints(0..PAGES),
        world.disks[1].hints(0..PAGES)
    );
    world.check();
}

#[test]
fn a_disk_of_any_speed_is_left_with_little_work_when_the_link_finishes() {
    for pages_per_second in [125, 1000, 8000] {
        let (world, page_time) = (World::new(), Duration::from_secs(1) / pages_per_second);
        let round = UnderWay::of(1, PageSet::full(PAGES));
        let (disks, digests) = (world.disks[0].clone(), world.digests[0].clone());
        let mut referrer = Referrer::new(round, world.source.clone(), disks, digests);
        let (mut queued, mut now, mut idle_at) = (VecDeque::new(), Duration::ZERO, Duration::ZERO);
        loop {
            while referrer.poll(now) {
                if let Some(request) = referrer.request().unwrap() {
                    idle_at += page_time * request.digests.len() as u32;
                    queued.push_back((idle_at, request.id));
                }
            }
            assert!(
                idle_at - now <= Duration::from_millis(500),
                "{pages_per_second}: {:?}",
                idle_at - now
            );
            let Some((at, id)) = queued.pop_front() else {
                break;
            };
            now = at;
            let found = vec![u64::MAX; REQUEST_PAGES / 64];
            referrer.answer(&DiskPagesFound { id, found }, now);
        }
        assert_eq!(referrer.finish().found_pages, PAGES / 4 * 3);
    }
}

#[test]
fn a_disk_that_is_far_slower_than_the_link_gets_no_requests_late_in_the_round() {
    let (world, round) = (World::new(), UnderWay::of(1, PageSet::full(PAGES)));
    let (disks, digests) = (world.disks[0].clone(), world.digests[0].clone());
    let mut referrer = Referrer::new(round.clone(), world.source.clone(), disks, digests);
    for (sent, is_due) in [(PAGES / 8, true), (PAGES / 4 * 3, false)] {
        while round.content_pages() < sent {
            round.note_content(round.take(&*world.source).iter().map(|run| run.1).sum());
        }
        assert_eq!(referrer.poll(Duration::from_secs(1)), is_due);
    }
}

#[test]
fn an_encrypted_disk_is_only_sampled() {
    let mut world = World::new();
    world.disks[1]
        .blocks
        .wrong_every
        .store(1, Ordering::Relaxed);
    let savings = world.migrate(&mut Random(1), 8, 0);
    assert_eq!((savings.found_pages, world.sent_pages), (0, PAGES));
    assert!(
        savings.checked.count() <= 8 * REQUEST_PAGES as u64,
        "{}",
        savings.checked.count()
    );
    world.check();
}

#[test]
fn a_forecast_finds_the_share_of_memory_that_is_on_the_disk_and_outlasts_one_that_hangs() {
    let world = World::new();
    let disks: Arc<dyn GuestDisks> = world.disks[0].clone();
    world.disks[0]
        .blocks
        .wrong_every
        .store(4, Ordering::Relaxed);
    let found = estimate(&*world.source, &disks, SEED);
    assert!(
        found.pages == PAGES / 16 * 9 && found.rate > 0.0,
        "{found:?}"
    );
    world.disks[0].blocks.hang(true);
    assert_eq!(estimate(&*world.source, &disks, SEED).pages, 0);
    world.disks[0].blocks.hang(false);
}

#[test]
fn invalid_requests_are_rejected_and_an_unknown_disk_has_nothing() {
    let mut world = World::new();
    let request = |disk: &str, (sector, first, count), digests| DiskPages {
        id: 5,
        disk: disk.into(),
        runs: vec![DiskRun {
            sector,
            first,
            count,
        }],
        digests: vec![SEED.digest(&content(0)); digests],
    };
    for (run, digests) in [
        ((0, 4095, 2), 2),
        ((0, u32::MAX, u32::MAX), 0),
        ((u64::MAX, 0, 2), 2),
        ((0, 0, 2), 1),
        ((0, 0, 257), 257),
        ((0, 0, 0), 0),
    ] {
        assert!(
            world.filler.serve(request("root", run, digests)).is_err(),
            "{run:?}"
        );
    }
    for (disk, found) in [("other", vec![]), ("root", vec![1])] {
        world.filler.serve(request(disk, (0, 0, 2), 2)).unwrap();
        assert_eq!(
            world.answers.recv_timeout(WAIT),
            Ok(DiskPagesFound { id: 5, found })
        );
    }
    assert_eq!(
        (world.target.byte(0), world.target.byte(1)),
        (content(0)[0], 9)
    );
}
