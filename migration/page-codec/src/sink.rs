//! The output of the encoder: pages that wait for their batch, and the writer of batches.

use std::sync::Arc;

use bytes::Bytes;

use super::output::Output;
use super::sent::SentPages;
use super::stats::{KindStats, PageStats};
use super::wire::{self, BatchKind, MAX_BLOCK_PAGES, Outgoing, Run};
use crate::PAGE_BYTES;

/// Pages of one kind that wait for their batch.
#[derive(Debug, Default)]
pub(super) struct Pending {
    pub(super) runs: Vec<Run>,
    pub(super) pages: u64,
    pub(super) digests: Vec<u64>,
    pub(super) bytes: Vec<u8>,
}

impl Pending {
    pub(super) fn add_run(&mut self, (first, count): Run) {
        match self.runs.last_mut() {
            Some(last) if last.0 + last.1 == first => last.1 += count,
            _ => self.runs.push((first, count)),
        }
        self.pages += count;
    }

    pub(super) fn add(&mut self, page: u64, digest: u64) {
        self.add_run((page, 1));
        self.digests.push(digest);
    }

    pub(super) fn clear(&mut self) {
        self.runs.clear();
        self.pages = 0;
        self.digests.clear();
        self.bytes.clear();
    }

    pub(super) fn is_full(&self) -> bool {
        self.pages == MAX_BLOCK_PAGES as u64
    }
}

/// Writes batches: numbers and counts them, and records the digests that the target will have.
pub(super) struct Sink {
    pub(super) sent: Arc<SentPages>,
    pub(super) sequence: u64,
    pub(super) round: u32,
    pub(super) stats: PageStats,
}

impl Sink {
    pub(super) fn send(
        &mut self,
        kind: BatchKind,
        level: i8,
        block: &Pending,
        payload: &[u8],
        out: &mut Output,
    ) {
        self.send_head(kind, level, block, payload.len(), out);
        out.last().extend_from_slice(payload);
    }

    /// Sends raw pages from where they are.
    pub(super) fn send_whole(&mut self, block: &Pending, payload: Bytes, out: &mut Output) {
        self.send_head(BatchKind::Raw, 0, block, payload.len(), out);
        out.push(payload);
    }

    /// Sends the pages of `block` out of `copy`, which starts at page `first`.
    pub(super) fn send_direct(
        &mut self,
        block: &Pending,
        first: u64,
        copy: &Bytes,
        out: &mut Output,
    ) {
        let bytes = |pages: u64| pages as usize * PAGE_BYTES;
        self.send_head(BatchKind::Direct, 0, block, bytes(block.pages), out);
        for &(page, count) in &block.runs {
            out.push(copy.slice(bytes(page - first)..bytes(page - first + count)));
        }
    }

    /// Writes and counts a batch, except for the payload, which the caller sends next.
    fn send_head(
        &mut self,
        kind: BatchKind,
        level: i8,
        block: &Pending,
        payload_bytes: usize,
        out: &mut Output,
    ) {
        let digests = self.sent.digests();
        let batch = Outgoing {
            kind,
            level,
            round: self.round,
            sequence: self.sequence,
            runs: &block.runs,
            digests: &block.digests,
            payload_bytes,
        };
        let start = out.last().len();
        wire::write_head(&batch, digests.seed(), out.last());
        let head_bytes = out.last().len() - start;
        self.sequence += 1;
        let stats = match kind {
            BatchKind::Zeros => &mut self.stats.zero,
            BatchKind::Raw | BatchKind::Direct => &mut self.stats.raw,
            BatchKind::Zstd => &mut self.stats.zstd,
            BatchKind::Delta => &mut self.stats.delta,
        };
        let (pages, bytes) = (block.pages, (head_bytes + payload_bytes) as u64);
        *stats += KindStats { pages, bytes };
        if kind == BatchKind::Zeros {
            block
                .runs
                .iter()
                .for_each(|&(first, count)| digests.note_zeros(first, count));
        }
        let pages = block
            .runs
            .iter()
            .flat_map(|&(first, count)| first..first + count);
        for (page, &digest) in pages.zip(&block.digests) {
            digests.note(page, digest);
        }
    }
}
