//! Encodes the guest's pages into batches at the source.
//!
//! Each page is read once, into a buffer of the encoder, and everything that follows uses that
//! copy. If the guest writes to the page meanwhile, the page is dirty and will be sent again. Each
//! page is sent in the first of these ways that applies:
//!
//! 1. zeros: as a range, without content (MIG-71);
//! 2. the digest is that of the target's content: not at all (MIG-72);
//! 3. it was sent before, and its copy or the digests of its parts are known: as a delta (MIG-73);
//! 4. in a block of up to 64 pages, compressed with zstd if that is fastest (MIG-74), else raw.
//!
//! The first round on a fast link needs no digests: the link takes its pages from that buffer (MIG-101).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::block::{self, BlockCompressor};
use super::cache::Delta;
use super::codec::{Codec, CodecChooser};
use super::output::{BlockPool, Output};
use super::sent::SentPages;
use super::sink::{Pending, Sink};
use super::stats::PageStats;
use super::varint;
use super::wire::{BatchKind, MAX_BLOCK_PAGES, MAX_PAGES, MAX_ZERO_RUNS, Run};
use super::zero::is_zero;
use crate::{GuestMemory, PAGE_BYTES, PortError};

/// Pages that are checked together for whether they were ever touched: 2 MiB.
const UNTOUCHED_PAGES: u64 = 512;

/// One in so many blocks that look random is compressed, to check whether it really is: at first, and
/// at least. The number doubles with each block that is.
const PROBE_CHECK_BLOCKS: u32 = 16;
const MAX_PROBE_CHECK_BLOCKS: u32 = 256;

/// A block that looked random was worth compressing if 16 bytes became at most this many.
const WORTHWHILE_SIXTEENTHS: usize = 14;

/// The level for that check: the fastest.
const PROBE_CHECK_LEVEL: i8 = -5;

/// The number of pages over which the success of deltas is judged.
const DELTA_RECORD_PAGES: u32 = 512;

/// Deltas are tried for every page while at least one in this many is short enough; else for one
/// page in this many.
const DELTA_SAMPLE_PAGES: u32 = 16;

/// Returns the time since a fixed moment; only differences are used.
pub type Clock = Box<dyn Fn() -> Duration + Send + Sync>;

/// Why pages could not be encoded. Batches that were appended earlier are complete and count as
/// sent.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The guest's memory could not be read.
    #[error("cannot read {count} pages of guest memory starting at page {first}")]
    Memory {
        /// The first page.
        first: u64,
        /// The number of pages.
        count: u64,
        /// The reason.
        #[source]
        source: PortError,
    },
    /// The guest does not have these pages.
    #[error("{count} pages starting at page {first} are outside guest memory ({pages} pages)")]
    Outside {
        /// The first page.
        first: u64,
        /// The number of pages.
        count: u64,
        /// Pages of the guest.
        pages: u64,
    },
}

/// The recent success of deltas. If a guest rewrites whole pages, copies cost more than they save.
/// Then copies of only a sample of pages are kept, to notice when that changes.
#[derive(Debug, Default)]
struct DeltaRecord {
    tried: u32,
    made: u32,
}

impl DeltaRecord {
    fn add(&mut self, found: Delta) {
        self.tried += u32::from(found != Delta::NoBase);
        self.made += u32::from(found == Delta::Made);
        if self.tried == DELTA_RECORD_PAGES {
            self.tried /= 2;
            self.made /= 2;
        }
    }

    fn is_worth_trying(&self, page: u64) -> bool {
        let enough = self.made * DELTA_SAMPLE_PAGES >= self.tried;
        self.tried < DELTA_RECORD_PAGES / 2
            || enough
            || page.is_multiple_of(DELTA_SAMPLE_PAGES.into())
    }
}

/// How a page that was read is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// Already handled: zero, unchanged, or a delta.
    Done,
    /// In a block to compress.
    Compress(u64),
    /// In a block to send raw.
    Raw(u64),
}

/// Encodes pages for one bulk stream.
pub struct PageEncoder {
    codec: CodecChooser,
    clock: Clock,
    compressor: BlockCompressor,
    pool: Arc<BlockPool>,
    fates: Vec<Fate>,
    zeros: Pending,
    deltas: Pending,
    compress: Pending,
    raw: Pending,
    /// The page behind those that wait for their batch; the pages of a batch must rise.
    end: u64,
    plan: Codec,
    /// Blocks that look random, until one is checked.
    blocks_to_check: u32,
    check_blocks: u32,
    distrust_blocks: u32,
    always: bool,
    may_send_direct: bool,
    expects_repeats: bool,
    delta_record: DeltaRecord,
    sink: Sink,
}

impl PageEncoder {
    /// An encoder for a new stream.
    #[must_use]
    pub fn new(sent: Arc<SentPages>, codec: CodecChooser, clock: Clock) -> Self {
        let sink = Sink {
            sent,
            sequence: 0,
            round: 0,
            stats: PageStats::default(),
        };
        Self {
            sink,
            codec,
            clock,
            compressor: BlockCompressor::new(),
            pool: Arc::default(),
            fates: Vec::with_capacity(MAX_BLOCK_PAGES),
            zeros: Pending::default(),
            deltas: Pending::default(),
            compress: Pending::default(),
            raw: Pending::default(),
            end: 0,
            plan: Codec::Raw,
            blocks_to_check: PROBE_CHECK_BLOCKS,
            check_blocks: PROBE_CHECK_BLOCKS,
            distrust_blocks: 0,
            always: false,
            may_send_direct: false,
            expects_repeats: false,
            delta_record: DeltaRecord::default(),
        }
    }

    /// Makes the encoder send each page whole, whatever the target has: for requested pages.
    /// Another stream may have counted them as sent without having delivered them yet.
    #[must_use]
    pub fn sending_always(mut self) -> Self {
        self.always = true;
        self
    }

    /// Allows direct batches, which the target must support. Neither end has digests of their pages.
    #[must_use]
    pub const fn sending_direct(mut self, is_allowed: bool) -> Self {
        self.may_send_direct = is_allowed;
        self
    }

    /// Suspends direct batches while many pages become dirty. With shadow paging that includes pages that the guest only reads,
    /// and only a digest saves sending them twice.
    pub const fn expect_repeats(&mut self, is_expected: bool) {
        self.expects_repeats = is_expected;
    }

    /// Makes the encoder use the buffers of `pool`, which several encoders can share.
    #[must_use]
    pub fn reading_into(mut self, pool: &Arc<BlockPool>) -> Self {
        self.pool = pool.clone();
        self
    }

    /// The pages encoded so far.
    #[must_use]
    pub fn stats(&self) -> PageStats {
        self.sink.stats
    }

    /// The number of batches encoded so far.
    #[must_use]
    pub fn batches(&self) -> u64 {
        self.sink.sequence
    }

    /// Makes the next batches those of a stream that has `batches` already. An encoder can serve several streams in turn.
    pub fn continue_after(&mut self, batches: u64) {
        self.sink.sequence = batches;
    }

    /// The codec chooser, which the caller must inform about the link.
    pub fn codec_mut(&mut self) -> &mut CodecChooser {
        &mut self.codec
    }

    /// Appends batches with all pages of `runs` to `out`: at most the size of the pages and one
    /// percent more. Many pages in one call need the fewest bytes, because no batch waits for the
    /// next call.
    ///
    /// In round 0, memory that was never touched is not read. Rounds must not fall (MIG-77).
    ///
    /// # Errors
    /// When pages are outside the guest or cannot be read.
    pub fn encode(
        &mut self,
        memory: &dyn GuestMemory,
        runs: impl IntoIterator<Item = Run>,
        round: u32,
        out: &mut Vec<u8>,
    ) -> Result<(), EncodeError> {
        let mut output = Output::default();
        let encoded = self.encode_all(memory, runs, round, &mut output);
        self.flush(&mut output);
        for part in output.into_parts() {
            out.extend_from_slice(&part);
        }
        encoded
    }

    /// As [`PageEncoder::encode`], in parts to be sent one after the other. Full blocks that are
    /// not compressed are not copied: their buffers return to the encoder's pool when the last part
    /// is dropped. Unless this `is_last`, pages that do not fill a batch wait for the next call, whose round must be the same.
    ///
    /// # Errors
    /// As [`PageEncoder::encode`].
    pub fn encode_parts(
        &mut self,
        memory: &dyn GuestMemory,
        runs: impl IntoIterator<Item = Run>,
        round: u32,
        is_last: bool,
    ) -> Result<Vec<Bytes>, EncodeError> {
        let mut output = Output::default();
        self.encode_all(memory, runs, round, &mut output)?;
        if is_last {
            self.flush(&mut output);
        }
        Ok(output.into_parts())
    }

    fn encode_all(
        &mut self,
        memory: &dyn GuestMemory,
        runs: impl IntoIterator<Item = Run>,
        round: u32,
        out: &mut Output,
    ) -> Result<(), EncodeError> {
        assert!(round >= self.sink.round, "rounds rise");
        self.sink.round = round;
        for (first, count) in runs {
            if first < self.end {
                self.flush(out);
            }
            let encoded = self.encode_run(memory, (first, count), out);
            if let Err(error) = encoded {
                self.discard();
                return Err(error);
            }
            self.end = first + count;
        }
        Ok(())
    }

    fn encode_run(
        &mut self,
        memory: &dyn GuestMemory,
        (first, count): Run,
        out: &mut Output,
    ) -> Result<(), EncodeError> {
        let pages = memory.pages().min(MAX_PAGES);
        if first > pages || count > pages - first {
            return Err(EncodeError::Outside {
                first,
                count,
                pages,
            });
        }
        let end = first + count;
        // In later rounds a long run may be a discard on a disk, or RAM after a reset, which reading would allocate. For a
        // short one, asking costs as much as reading.
        let may_be_discarded = count >= MAX_BLOCK_PAGES as u64;
        if (self.sink.round == 0 || may_be_discarded)
            && count > 0
            && memory.is_untouched(first, count)
        {
            self.add_zeros((first, count), out);
            return Ok(());
        }
        let mut at = first;
        while at < end {
            let piece_end = end.min((at / UNTOUCHED_PAGES + 1) * UNTOUCHED_PAGES);
            let is_part = piece_end - at < count && (self.sink.round == 0 || may_be_discarded);
            if is_part && memory.is_untouched(at, piece_end - at) {
                self.add_zeros((at, piece_end - at), out);
                at = piece_end;
            }
            while at < piece_end {
                let count = (piece_end - at).min(MAX_BLOCK_PAGES as u64);
                self.encode_piece(memory, (at, count), out)?;
                at += count;
            }
        }
        Ok(())
    }

    /// Encodes at most one block of pages.
    fn encode_piece(
        &mut self,
        memory: &dyn GuestMemory,
        (first, count): Run,
        out: &mut Output,
    ) -> Result<(), EncodeError> {
        self.plan = self.codec.next_block();
        let mut block = self.pool.take();
        let read = memory.read(first, block.fill(count as usize * PAGE_BYTES));
        read.map_err(|source| EncodeError::Memory {
            first,
            count,
            source,
        })?;
        let bytes = Bytes::from_owner(block);
        match self.is_direct((first, count)) {
            true => self.encode_direct(first, &bytes, out),
            false => self.encode_copy(first, &bytes, out),
        }
        Ok(())
    }

    fn is_direct(&self, (first, count): Run) -> bool {
        let digests = self.sink.sent.digests();
        self.may_send_direct
            && !self.expects_repeats
            && self.sink.round == 0
            && self.plan == Codec::Raw
            && !self.codec.link_is_slow()
            && first + count <= digests.pages()
            && (first..first + count).all(|page| digests.known(page).is_none())
    }

    fn encode_direct(&mut self, first: u64, copy: &Bytes, out: &mut Output) {
        let mut direct = Pending::default();
        for (page, bytes) in (first..).zip(copy.as_chunks::<PAGE_BYTES>().0) {
            match is_zero(bytes) {
                true => self.add_zeros((page, 1), out),
                false => direct.add_run((page, 1)),
            }
        }
        if direct.pages > 0 {
            self.sink.send_direct(&direct, first, copy, out);
        }
    }

    fn encode_copy(&mut self, first: u64, bytes: &Bytes, out: &mut Output) {
        let mut fates = std::mem::take(&mut self.fates);
        fates.clear();
        for (page, bytes) in (first..).zip(bytes.as_chunks::<PAGE_BYTES>().0) {
            let fate = self.fate(page, bytes, out);
            fates.push(fate);
        }
        if !self.send_whole(first, bytes, &fates, out) {
            for ((page, bytes), fate) in
                (first..).zip(bytes.as_chunks::<PAGE_BYTES>().0).zip(&fates)
            {
                let (pending, digest) = match *fate {
                    Fate::Done => continue,
                    Fate::Compress(digest) => (&mut self.compress, digest),
                    Fate::Raw(digest) => (&mut self.raw, digest),
                };
                pending.add(page, digest);
                pending.bytes.extend_from_slice(bytes);
                if pending.is_full() {
                    match fate {
                        Fate::Raw(_) => self.flush_raw(out),
                        _ => self.flush_compress(out),
                    }
                }
            }
        }
        self.fates = fates;
    }

    fn fate(&mut self, page: u64, bytes: &[u8], out: &mut Output) -> Fate {
        let digests = self.sink.sent.digests();
        let known = digests.known(page).filter(|_| !self.always);
        if is_zero(bytes) {
            if known == Some(digests.zero()) {
                self.sink.stats.unchanged.pages += 1;
            } else {
                self.add_zeros((page, 1), out);
            }
            return Fate::Done;
        }
        let digest = digests.seed().digest(bytes);
        if known == Some(digest) {
            self.sink.stats.unchanged.pages += 1;
            return Fate::Done;
        }
        // A page that was sent directly has no base yet, but its copy is one for the next round.
        let was_direct = self.may_send_direct && self.sink.round > 0 && page < digests.pages();
        if known.is_none() && was_direct && self.delta_record.is_worth_trying(page) {
            self.sink
                .sent
                .copies
                .keep(page, (digest, bytes), self.sink.round);
        }
        let is_delta = known.is_some_and(|known| {
            // This must come before `parts.note`, which overwrites the digests of the target's
            // version.
            self.add_delta(page, known, (digest, bytes), out)
        });
        if !self.always && self.codec.link_is_slow() {
            self.sink.sent.parts.note(page, digest, bytes);
        }
        if is_delta {
            return Fate::Done;
        }
        let compress = match self.plan {
            Codec::Raw => false,
            Codec::Zstd(_) => self.distrust_blocks > 0 || !block::looks_random(bytes),
        };
        if compress {
            Fate::Compress(digest)
        } else {
            Fate::Raw(digest)
        }
    }

    /// Sends a full block directly from the read buffer, if all its pages are sent in the same way.
    fn send_whole(&mut self, first: u64, bytes: &Bytes, fates: &[Fate], out: &mut Output) -> bool {
        if fates.len() < MAX_BLOCK_PAGES {
            return false;
        }
        let all_raw = fates.iter().all(|fate| matches!(fate, Fate::Raw(_)));
        let all_compress = fates.iter().all(|fate| matches!(fate, Fate::Compress(_)));
        if !all_raw && !all_compress {
            return false;
        }
        let mut pending = Pending::default();
        for (page, fate) in (first..).zip(fates) {
            if let Fate::Raw(digest) | Fate::Compress(digest) = *fate {
                pending.add(page, digest);
            }
        }
        if !all_raw {
            self.send_compressed(&pending, bytes, out);
        } else if !self.compresses_after_all(&pending, bytes, out) {
            self.sink.send_whole(&pending, bytes.clone(), out);
        }
        true
    }

    fn add_zeros(&mut self, run: Run, out: &mut Output) {
        if self.zeros.runs.len() == MAX_ZERO_RUNS {
            self.flush_zeros(out);
        }
        self.zeros.add_run(run);
    }

    /// Adds the delta of a page to the target's version, if a base is known and the delta is short.
    fn add_delta(
        &mut self,
        page: u64,
        known: u64,
        content: (u64, &[u8]),
        out: &mut Output,
    ) -> bool {
        if !self.delta_record.is_worth_trying(page) {
            return false;
        }
        let deltas = &mut self.deltas;
        let start = deltas.bytes.len();
        // The length precedes the delta but is known last; two bytes are enough for any delta.
        deltas.bytes.extend_from_slice(&[0; 2]);
        let sent = &self.sink.sent;
        let round = self.sink.round;
        let found = match sent
            .copies
            .replace(page, known, content, round, &mut deltas.bytes)
        {
            Delta::NoBase => sent.parts.encode(page, known, content.1, &mut deltas.bytes),
            found => found,
        };
        self.delta_record.add(found);
        if found != Delta::Made {
            deltas.bytes.truncate(start);
            return false;
        }
        let length = deltas.bytes.len() - start - 2;
        let prefix = varint::two_bytes(length as u16);
        deltas.bytes[start..start + 2].copy_from_slice(&prefix);
        deltas.add(page, content.0);
        if deltas.is_full() {
            self.flush_deltas(out);
        }
        true
    }

    fn flush(&mut self, out: &mut Output) {
        self.flush_zeros(out);
        self.flush_deltas(out);
        self.flush_compress(out);
        self.flush_raw(out);
    }

    fn discard(&mut self) {
        for pending in [
            &mut self.zeros,
            &mut self.deltas,
            &mut self.compress,
            &mut self.raw,
        ] {
            pending.clear();
        }
    }

    fn flush_zeros(&mut self, out: &mut Output) {
        if self.zeros.pages > 0 {
            self.sink.send(BatchKind::Zeros, 0, &self.zeros, &[], out);
        }
        self.zeros.clear();
    }

    fn flush_deltas(&mut self, out: &mut Output) {
        if self.deltas.pages > 0 {
            self.sink
                .send(BatchKind::Delta, 0, &self.deltas, &self.deltas.bytes, out);
        }
        self.deltas.clear();
    }

    fn flush_compress(&mut self, out: &mut Output) {
        let mut compress = std::mem::take(&mut self.compress);
        if compress.pages > 0 {
            self.send_compressed(&compress, &compress.bytes, out);
        }
        compress.clear();
        self.compress = compress;
    }

    fn flush_raw(&mut self, out: &mut Output) {
        let mut raw = std::mem::take(&mut self.raw);
        if raw.pages > 0 && !self.compresses_after_all(&raw, &raw.bytes, out) {
            self.sink.send(BatchKind::Raw, 0, &raw, &raw.bytes, out);
        }
        raw.clear();
        self.raw = raw;
    }

    fn send_compressed(&mut self, block: &Pending, bytes: &[u8], out: &mut Output) {
        // The codec may have changed to raw since these pages were added.
        let Codec::Zstd(level) = self.plan else {
            return self.sink.send(BatchKind::Raw, 0, block, bytes, out);
        };
        self.distrust_blocks = self.distrust_blocks.saturating_sub(1);
        let start = (self.clock)();
        let frame = self.compressor.compress(bytes, level);
        let took = (self.clock)().saturating_sub(start);
        let bytes_out = frame.map_or(bytes.len(), <[u8]>::len) as u64;
        self.codec
            .observe_compress(level, bytes.len() as u64, bytes_out, took);
        match frame {
            Some(frame) => self.sink.send(BatchKind::Zstd, level, block, frame, out),
            None => self.sink.send(BatchKind::Raw, 0, block, bytes, out),
        }
    }

    /// Checks one of many blocks that look random, and sends it if it compresses well.
    fn compresses_after_all(&mut self, block: &Pending, bytes: &[u8], out: &mut Output) -> bool {
        if self.plan == Codec::Raw {
            return false;
        }
        self.blocks_to_check -= 1;
        if self.blocks_to_check > 0 {
            return false;
        }
        let frame = self.compressor.compress(bytes, PROBE_CHECK_LEVEL);
        let worthwhile = bytes.len() / 16 * WORTHWHILE_SIXTEENTHS;
        let Some(frame) = frame.filter(|frame| frame.len() <= worthwhile) else {
            self.check_blocks = (self.check_blocks * 2).min(MAX_PROBE_CHECK_BLOCKS);
            self.blocks_to_check = self.check_blocks;
            return false;
        };
        self.check_blocks = PROBE_CHECK_BLOCKS;
        self.blocks_to_check = PROBE_CHECK_BLOCKS;
        self.distrust_blocks = PROBE_CHECK_BLOCKS;
        let level = PROBE_CHECK_LEVEL;
        self.sink.send(BatchKind::Zstd, level, block, frame, out);
        true
    }
}
