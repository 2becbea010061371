//! The primary's end of the bulk stream. Its methods block, and fail when the link is closed.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::migrate::Offer;
use tokio::time::timeout;

use super::staging::Staging;
use super::{
    COMMIT, DirtyPages, MAX_CHECKPOINT_BYTES, PAGES, SEED, STATE_PAGES, disk_requests, header,
    link_lost, memory_error,
};
use crate::PageSet;
use crate::disk_pages::{Input, Referrer, refer};
use crate::driver::{UnderWay, digest_seed};
use crate::page::wire::MAX_BLOCK_PAGES;
use crate::page::{
    CodecChooser, Compression, DEFAULT_COPIES_BYTES, DigestTable, PageEncoder, Run, SentPages,
};
use crate::ports::{GuestDisks, GuestMemory, PAGE_BYTES};
use crate::transport::{BulkSender, Framed};

/// With this many dirty pages, a checkpoint is due: 8 MiB.
const DUE_PAGES: u64 = 2048;
/// With this many, the guest stalls until it is taken.
const STALL_PAGES: u64 = 2 * DUE_PAGES;
/// On a slow link it stalls sooner, so that a checkpoint takes about [`TRANSFER_TIME`]; but not below this count.
const MIN_STALL_PAGES: u64 = 2 * HOT_PAGES as u64;
const TRANSFER_TIME: Duration = Duration::from_millis(100);
/// Fewer dirty pages than this hardly delay the checkpoint that output waits for.
const IDLE_PAGES: u64 = 256;
/// The pages that can be copied in a pause. Any others are sent before it ends.
pub(super) const STAGING_PAGES: u64 = 3 * STALL_PAGES;
/// The most pages that stay writable, because copying them costs less than another write fault.
const HOT_PAGES: usize = 512;
/// The pages that are encoded at a time.
const SEGMENT_PAGES: u64 = 256;
/// Fewer bytes than this wait for the rest of their checkpoint.
const WRITE_BYTES: usize = 64 << 10;
/// Each round of seeding at least halves what the vCPUs dirty, so only devices can need this many.
const MAX_ROUNDS: u32 = 40;

/// Sends a VM's memory, and then its checkpoints.
pub struct CheckpointSender {
    memory: Arc<dyn GuestMemory>,
    digests: Arc<DigestTable>,
    /// The copies from just before the pause.
    early: Staging,
    /// The pages whose copy in `early` is current, and not sent yet.
    prepared: PageSet,
    /// The copies from the pause.
    pages: Staging,
    state: Staging,
    state_bytes: usize,
    /// Pages that the last checkpoint has changed.
    hot: PageSet,
    began: Instant,
    /// The time and the number of pages of the last checkpoint.
    captured: (Instant, u64),
    writer: Writer,
}

struct Writer {
    bulk: BulkSender,
    encoder: PageEncoder,
    dirty: DirtyPages,
    round: u32,
    unsent: Vec<Bytes>,
    unsent_bytes: usize,
    checkpoint_bytes: usize,
}

impl CheckpointSender {
    /// A sender to a standby that has accepted `offer`.
    #[must_use]
    pub fn new(
        offer: &Offer,
        memory: Arc<dyn GuestMemory>,
        dirty: DirtyPages,
        bulk: BulkSender,
    ) -> Self {
        let digests = Arc::new(DigestTable::new(
            memory.pages() + STATE_PAGES,
            digest_seed(offer),
        ));
        let sent = Arc::new(SentPages::new(digests.clone(), DEFAULT_COPIES_BYTES));
        // Checkpoints are too short to measure the link, and they share it with others all day.
        let codec = CodecChooser::new(Compression::Level(-1));
        let began = Instant::now();
        Self {
            hot: PageSet::empty(memory.pages()),
            prepared: PageSet::empty(memory.pages()),
            memory,
            digests,
            early: Staging::new(STALL_PAGES),
            pages: Staging::new(STAGING_PAGES),
            state: Staging::new(STATE_PAGES),
            state_bytes: 0,
            began,
            captured: (began, 0),
            writer: Writer {
                bulk,
                encoder: PageEncoder::new(sent, codec, Box::new(move || began.elapsed())),
                dirty,
                round: 0,
                unsent: Vec::new(),
                unsent_bytes: 0,
                checkpoint_bytes: 0,
            },
        }
    }

    /// Copies the memory of the running guest in rounds, until the rest fits a checkpoint. With `disks` and the fault stream, the
    /// standby reads what it can from its own disks.
    ///
    /// # Errors
    /// The link or the dirty log failed, or the rounds do not converge.
    pub fn seed(&mut self, disks: Option<(Arc<dyn GuestDisks>, Framed)>) -> Result<(), CodedError> {
        let mut disks = disks.filter(|(disks, _)| disks.has_hints());
        let mut limit = STALL_PAGES;
        for round in 0..MAX_ROUNDS {
            let writer = &mut self.writer;
            writer.round = round;
            // After two rounds at full speed, the guest may dirty one page for every two that are sent.
            writer.dirty.limit = if round < 2 { u64::MAX } else { limit / 4 };
            let (pages, began) = (writer.dirty.take(&self.hot)?, Instant::now());
            let mut sent = pages.count();
            match disks.take() {
                Some((disks, stream)) => sent -= self.seed_with_disks(pages, disks, stream)?,
                None => writer.seed(&*self.memory, pages.runs())?,
            }
            let writer = &mut self.writer;
            writer.flush()?;
            limit = stall_limit(sent, began).unwrap_or(limit);
            // A guest that was stalled has overshot its limit by what it can write between two polls.
            let enough = if round < 10 { limit } else { STAGING_PAGES };
            if writer.dirty.collect()? <= enough {
                writer.dirty.limit = limit;
                return Ok(());
            }
        }
        Err(too_fast())
    }

    /// Shares the first round between the link and the standby's disks. Returns how many pages those have delivered.
    fn seed_with_disks(
        &mut self,
        pages: PageSet,
        disks: Arc<dyn GuestDisks>,
        stream: Framed,
    ) -> Result<u64, CodedError> {
        let (round, writer, memory) = (UnderWay::of(1, pages), &mut self.writer, &*self.memory);
        let referrer = Referrer::new(
            round.clone(),
            self.memory.clone(),
            disks,
            self.digests.clone(),
        );
        let (request, requests) = tokio::sync::mpsc::unbounded_channel();
        let (input, inputs) = std::sync::mpsc::channel();
        let runtime = writer.bulk.runtime().clone();
        runtime.spawn(disk_requests::send(stream, requests, input.clone()));
        let referring =
            runtime.spawn_blocking(move || refer(referrer, &inputs, |one| drop(request.send(one))));
        let mut shares =
            std::iter::repeat_with(|| round.take(memory)).take_while(|runs| !runs.is_empty());
        let sent = shares.try_for_each(|runs| {
            let before = writer.encoder.stats();
            writer.seed(memory, runs.into_iter())?;
            let added = writer.encoder.stats().since(&before);
            round.note_content(added.zstd.pages + added.raw.pages);
            Ok(())
        });
        let _ = input.send(Input::LinkFinished);
        let savings = runtime
            .block_on(referring)
            .map_err(|error| memory_error(&error))?;
        let savings = sent.and(savings.map_err(|error| memory_error(&*error)))?;
        // They travel with the next round or the first checkpoint, either of which ends the standby's reading.
        writer.dirty.add(round.queue().left());
        Ok(savings.found_pages)
    }

    /// Whether so many pages are dirty that a checkpoint is due. The guest is only slowed if this is called during every wait.
    ///
    /// # Errors
    /// The dirty log failed.
    pub fn poll(&mut self) -> Result<bool, CodedError> {
        Ok(self.writer.dirty.poll()? >= DUE_PAGES.min(self.writer.dirty.limit))
    }

    /// Whether the last poll found hardly any dirty pages.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.writer.dirty.count < IDLE_PAGES
    }

    /// Adapts the size of checkpoints to the time that the last one took to be acknowledged.
    pub fn acknowledged(&mut self) {
        if let Some(limit) = stall_limit(self.captured.1, self.captured.0) {
            self.writer.dirty.limit = limit;
        }
    }

    /// Protects and copies dirty pages while the guest still runs. That leaves to [`Self::capture`] only the hot pages, and those
    /// that are written in between.
    ///
    /// # Errors
    /// The dirty log failed, or memory cannot be read.
    pub fn prepare(&mut self) -> Result<(), CodedError> {
        // The log does not report the pages of an earlier call again.
        if self.prepared.is_empty() {
            self.prepared = self.writer.dirty.take_cold(&self.hot, STALL_PAGES)?;
            let copied = self.early.copy(&*self.memory, self.prepared.runs());
            copied.map_err(|error| memory_error(&*error))?;
        }
        Ok(())
    }

    /// Begins a checkpoint with the dirty pages. The guest must be paused.
    ///
    /// # Errors
    /// As [`Self::send`].
    pub fn capture(&mut self) -> Result<(), CodedError> {
        // Rounds only age the bases of deltas. Counting checkpoints would overflow within a year.
        self.writer.round = MAX_ROUNDS + self.began.elapsed().as_secs() as u32;
        self.writer.checkpoint_bytes = 0;
        let dirty = self.writer.dirty.take(&self.hot)?;
        self.prepared.subtract(&dirty);
        self.captured = (Instant::now(), dirty.count() + self.prepared.count());
        let excess = self.pages.copy(&*self.memory, blocks(dirty.runs()));
        let excess = excess.map_err(|error| memory_error(&*error))?;
        segments(excess.into_iter())
            .try_for_each(|runs| self.writer.encode(PAGES, &*self.memory, runs))
    }

    /// Sends the captured pages, and the device `state` of the same pause.
    ///
    /// # Errors
    /// The link or the dirty log failed, or the checkpoint is too large.
    pub fn send(&mut self, state: &[u8]) -> Result<(), CodedError> {
        let pages = self
            .pages
            .runs()
            .chain(self.prepared.runs())
            .flat_map(|(first, count)| first..first + count);
        let before: Vec<_> = pages
            .take(HOT_PAGES)
            .map(|page| (page, self.digests.known(page)))
            .collect();
        for runs in segments(self.pages.runs()) {
            self.writer.encode(PAGES, &self.pages, runs)?;
        }
        for runs in segments(self.prepared.runs()) {
            self.writer.encode(PAGES, &self.early, runs)?;
        }
        self.prepared.clear();
        self.hot.clear();
        for (page, digest) in before {
            if self.digests.known(page) != digest {
                self.hot.insert_run(page, 1);
            }
        }

        self.state.clear();
        let run = (self.memory.pages(), state.len().div_ceil(PAGE_BYTES) as u64);
        let space = self.state.add(run).ok_or_else(|| {
            CodedError::new(
                ErrorCode::LimitReached,
                "the VM's device state is too large for a standby",
            )
            .with_fix("give the VM fewer vCPUs, or use `--failover restart`")
        })?;
        space[..state.len()].copy_from_slice(state);
        self.state_bytes = state.len();
        self.writer.encode(PAGES, &self.state, vec![run])
    }

    /// Completes the checkpoint, so that the standby can resume it.
    ///
    /// # Errors
    /// The link failed.
    pub fn commit(&mut self, checkpoint: u64) -> Result<(), CodedError> {
        self.writer
            .push_header(COMMIT, self.state_bytes, checkpoint);
        self.writer.flush()
    }
}

impl Writer {
    fn seed(
        &mut self,
        memory: &dyn GuestMemory,
        runs: impl Iterator<Item = Run>,
    ) -> Result<(), CodedError> {
        for runs in segments(runs) {
            self.dirty.limit = self.dirty.limit.saturating_add(SEGMENT_PAGES / 2);
            self.encode(SEED, memory, runs)?;
        }
        Ok(())
    }

    fn encode(
        &mut self,
        kind: u32,
        memory: &dyn GuestMemory,
        runs: Vec<Run>,
    ) -> Result<(), CodedError> {
        let parts = self.encoder.encode_parts(memory, runs, self.round, true);
        let parts = parts.map_err(|error| memory_error(&error))?;
        let length = parts.iter().map(Bytes::len).sum();
        self.checkpoint_bytes += length;
        if kind == PAGES && self.checkpoint_bytes > MAX_CHECKPOINT_BYTES {
            return Err(too_fast());
        }
        self.push_header(kind, length, 0);
        self.unsent.extend(parts);
        self.unsent_bytes += length;
        if self.unsent_bytes >= WRITE_BYTES {
            self.flush()?;
        }
        self.dirty.poll().map(drop)
    }

    fn push_header(&mut self, kind: u32, length: usize, number: u64) {
        let header = header(kind, length, number);
        self.unsent.push(Bytes::copy_from_slice(&header));
        self.unsent_bytes += header.len();
    }

    fn flush(&mut self) -> Result<(), CodedError> {
        self.unsent_bytes = 0;
        self.bulk.runtime().clone().block_on(async {
            let mut write = pin!(self.bulk.write_parts(std::mem::take(&mut self.unsent)));
            loop {
                if let Ok(written) = timeout(DirtyPages::POLL_INTERVAL, &mut write).await {
                    return written.map_err(|error| link_lost(&error));
                }
                self.dirty.poll()?;
            }
        })
    }
}

/// The limit for a link that has taken `pages` since `began`; `None` if they are too few to tell.
fn stall_limit(pages: u64, began: Instant) -> Option<u64> {
    let limit = pages as f64 * TRANSFER_TIME.div_duration_f64(began.elapsed());
    (pages >= MIN_STALL_PAGES).then(|| (limit as u64).clamp(MIN_STALL_PAGES, STALL_PAGES))
}

/// Splits long runs: the encoder reads all of a run that has a touched page, which allocates the others.
fn blocks(runs: impl Iterator<Item = Run>) -> impl Iterator<Item = Run> {
    runs.flat_map(|(first, count)| {
        let end = first + count;
        (first..end)
            .step_by(MAX_BLOCK_PAGES)
            .map(move |at| (at, (end - at).min(MAX_BLOCK_PAGES as u64)))
    })
}

fn segments(runs: impl Iterator<Item = Run>) -> impl Iterator<Item = Vec<Run>> {
    let mut blocks = blocks(runs);
    std::iter::from_fn(move || {
        let (mut segment, mut pages) = (Vec::new(), 0);
        while pages < SEGMENT_PAGES
            && let Some(run) = blocks.next()
        {
            segment.push(run);
            pages += run.1;
        }
        (pages > 0).then_some(segment)
    })
}

fn too_fast() -> CodedError {
    CodedError::new(
        ErrorCode::LimitReached,
        "the VM writes to its memory faster than its standby can follow",
    )
    .with_fix("use a faster network or fewer vCPUs, or use `--failover restart`")
}
