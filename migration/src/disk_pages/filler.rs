//! The target's side: reads blocks of its disks, and writes those that have the expected digest into memory.
//!
//! A disk may hang. So reads run on threads that nothing waits for, and that can reach memory only while the filler is open.

use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::thread;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::{DiskPages, DiskPagesFound, DiskRun};

use super::{
    HINT_PAGES, MAX_REQUESTS, PAGE_SECTORS, REQUEST_PAGES, SECTOR_BYTES, hints_of, runs_of,
};
use crate::locked;
use crate::page::{DigestSeed, DigestTable};
use crate::ports::{DiskReader, GuestDisks, GuestMemory, PAGE_BYTES};

/// The most reads at a time. Scattered blocks need that many to keep an SSD busy.
const MAX_THREADS: usize = 8;
/// Far beyond any disk, and its offset in bytes fits a file.
const MAX_SECTOR: u64 = 1 << 53;

/// Dropping it closes it.
pub(crate) struct Filler {
    disks: Arc<dyn GuestDisks>,
    pages: u64,
    shared: Arc<Shared>,
    /// `None` once it is closed.
    jobs: Option<SyncSender<(DiskPages, DiskReader)>>,
    threads: usize,
}

struct Shared {
    /// Held for reading while memory is written.
    destination: RwLock<Option<Destination>>,
    seed: DigestSeed,
    jobs: Mutex<Receiver<(DiskPages, DiskReader)>>,
    answer: Box<dyn Fn(DiskPagesFound) + Send + Sync>,
}

struct Destination {
    memory: Arc<dyn GuestMemory>,
    digests: Arc<DigestTable>,
    disks: Arc<dyn GuestDisks>,
}

impl Filler {
    /// `answer` is called on any thread.
    pub(crate) fn new(
        memory: Arc<dyn GuestMemory>,
        digests: Arc<DigestTable>,
        disks: Arc<dyn GuestDisks>,
        answer: impl Fn(DiskPagesFound) + Send + Sync + 'static,
    ) -> Self {
        let (jobs, waiting) = mpsc::sync_channel(MAX_REQUESTS);
        Self {
            disks: disks.clone(),
            pages: memory.ram_pages(),
            shared: Arc::new(Shared {
                seed: digests.seed(),
                destination: RwLock::new(Some(Destination {
                    memory,
                    digests,
                    disks,
                })),
                jobs: Mutex::new(waiting),
                answer: Box::new(answer),
            }),
            jobs: Some(jobs),
            threads: 0,
        }
    }

    /// Begins to serve a request, without waiting for a disk.
    ///
    /// # Errors
    /// The request is invalid.
    pub(crate) fn serve(&mut self, request: DiskPages) -> Result<(), CodedError> {
        let id = request.id;
        if !self.is_valid(&request) {
            let text = "the source sent an invalid list of pages to read from a disk";
            return Err(CodedError::new(ErrorCode::PeerProtocol, text));
        }
        if request.digests.is_empty() {
            self.disks.add_hints(&request.disk, &request.runs);
        } else if let Some(reader) = self.disks.reader(&request.disk)
            && self.has_threads()
            && self
                .jobs
                .as_ref()
                .is_some_and(|jobs| jobs.try_send((request, reader)).is_ok())
        {
            return Ok(());
        }
        (self.shared.answer)(DiskPagesFound {
            id,
            found: Vec::new(),
        });
        Ok(())
    }

    /// When this returns, no disk changes memory any more (MIG-112). Hints are still accepted.
    pub(crate) fn close(&mut self) {
        if self.jobs.take().is_some() {
            *self
                .shared
                .destination
                .write()
                .unwrap_or_else(PoisonError::into_inner) = None;
        }
    }

    fn is_valid(&self, request: &DiskPages) -> bool {
        let pages: u64 = request.runs.iter().map(|run| u64::from(run.count)).sum();
        let is_inside = |run: &DiskRun| {
            run.count > 0
                && run.sector < MAX_SECTOR
                && u64::from(run.first) + u64::from(run.count) <= self.pages
        };
        request.runs.iter().all(is_inside)
            && match request.digests.len() {
                0 => pages <= HINT_PAGES as u64,
                digests => digests <= REQUEST_PAGES && digests as u64 == pages,
            }
    }

    fn has_threads(&mut self) -> bool {
        if self.threads < MAX_THREADS && self.jobs.is_some() {
            let shared = self.shared.clone();
            let spawned = thread::Builder::new()
                .name("disk-pages".into())
                .spawn(move || shared.work());
            self.threads += usize::from(spawned.is_ok());
        }
        self.threads > 0
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    fn work(&self) {
        let mut blocks = vec![0; REQUEST_PAGES * PAGE_BYTES];
        loop {
            let Ok((request, reader)) = locked(&self.jobs).recv() else {
                return;
            };
            let mut matches = read_matching(&request, &reader, self.seed, &mut blocks);
            let destination = self
                .destination
                .read()
                .unwrap_or_else(PoisonError::into_inner);
            let Some(open) = &*destination else { return };
            open.write(&request, &blocks, &mut matches);
            drop(destination);
            let word = |bits: &[bool]| {
                bits.iter()
                    .rfold(0, |word, &bit| word << 1 | u64::from(bit))
            };
            (self.answer)(DiskPagesFound {
                id: request.id,
                found: matches.chunks(64).map(word).collect(),
            });
        }
    }
}

impl Destination {
    /// Writes the pages that match. One that cannot be written no longer does, so the link sends it.
    fn write(&self, request: &DiskPages, blocks: &[u8], matches: &mut [bool]) {
        let hints = Vec::from_iter(hints_of(&request.runs));
        let mut from = 0;
        while from < hints.len() {
            let first = hints[from].0;
            let follows =
                |&index: &usize| matches[index] && hints[index].0 == first + (index - from) as u64;
            let to = from + (from..hints.len()).take_while(follows).count();
            if to > from {
                self.digests.forget(first, (to - from) as u64);
                match self
                    .memory
                    .write(first, &blocks[from * PAGE_BYTES..to * PAGE_BYTES])
                {
                    Ok(()) => (from..to).for_each(|index| {
                        self.digests.note(hints[index].0, request.digests[index]);
                    }),
                    Err(_) => matches[from..to].fill(false),
                }
            }
            from = to.max(from + 1);
        }
        let found = hints
            .into_iter()
            .zip(&*matches)
            .filter(|(_, found)| **found);
        self.disks
            .add_hints(&request.disk, &runs_of(found.map(|(hint, _)| hint)));
    }
}

/// Reads the blocks of `request` into `blocks`, and returns whether each has its digest. Unreadable ones do not.
pub(super) fn read_matching(
    request: &DiskPages,
    reader: &DiskReader,
    seed: DigestSeed,
    blocks: &mut [u8],
) -> Vec<bool> {
    let sectors = Vec::from_iter(hints_of(&request.runs).map(|(_, sector)| sector));
    let mut matches = Vec::with_capacity(sectors.len());
    for extent in sectors.chunk_by(|one, next| one + PAGE_SECTORS == *next) {
        let from = matches.len();
        let bytes = &mut blocks[from * PAGE_BYTES..][..extent.len() * PAGE_BYTES];
        let is_read = reader(extent[0] * SECTOR_BYTES, bytes).is_ok();
        let pairs = bytes
            .as_chunks::<PAGE_BYTES>()
            .0
            .iter()
            .zip(&request.digests[from..]);
        matches.extend(pairs.map(|(block, &digest)| is_read && seed.digest(block) == digest));
    }
    matches
}
