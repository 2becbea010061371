//! Writes batches into the guest's memory at the target.
//!
//! The decoder keeps only the digests of a batch. Untouched memory stays untouched when zero pages
//! arrive. Content is checked before it is written: a damaged batch changes no page. Direct pages rely on the link's
//! authentication alone.

use std::io;
use std::sync::Arc;

use godwit_proto::codes::ErrorCode;

use super::block::BlockDecompressor;
use super::delta::{self, DeltaError};
use super::digest::DigestTable;
use super::payload;
use super::reader::Batch;
use super::stats::{KindStats, PageStats};
use super::varint;
use super::wire::{self, BatchKind, Run};
use crate::{GuestMemory, PAGE_BYTES, PortError};

/// Writes the batches of one bulk stream.
pub struct PageDecoder {
    digests: Arc<DigestTable>,
    decompressor: BlockDecompressor,
    block: Vec<u8>,
    page_digests: Vec<u64>,
    stats: PageStats,
}

/// Why a batch could not be written.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The pages that a delta is made to could not be read.
    #[error("cannot read {count} pages of guest memory starting at page {first}")]
    Base {
        /// The first page.
        first: u64,
        /// The number of pages.
        count: u64,
        /// The reason.
        #[source]
        source: PortError,
    },
    /// The guest's memory could not be written.
    #[error("cannot {verb} {count} pages of guest memory starting at page {first}")]
    Memory {
        /// "write" or "clear".
        verb: &'static str,
        /// The first page.
        first: u64,
        /// The number of pages.
        count: u64,
        /// The reason.
        #[source]
        source: PortError,
    },
    /// The zstd frame is damaged, or its length is not that of its pages.
    #[error("cannot decompress a block of {pages} pages")]
    Zstd {
        /// Pages of the block.
        pages: u32,
        /// The reason.
        #[source]
        source: io::Error,
    },
    /// A delta is damaged.
    #[error("cannot apply the delta for page {page}")]
    Delta {
        /// The page.
        page: u64,
        /// The reason.
        #[source]
        source: DeltaError,
    },
    /// The deltas do not exactly fill the payload.
    #[error("the deltas for {pages} pages do not match the batch length")]
    DeltaLength {
        /// Pages of the batch.
        pages: u32,
    },
    /// The pages are not those of the source: the batch was damaged, or a delta was made to another
    /// base than the target has.
    #[error("checksum mismatch in batch {sequence} of round {round}")]
    Check {
        /// Sequence number on its stream.
        sequence: u64,
        /// The round.
        round: u32,
    },
}

impl ApplyError {
    /// The code that the peer receives.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Base { .. } | Self::Memory { .. } => ErrorCode::Memory,
            _ => ErrorCode::PeerProtocol,
        }
    }
}

impl PageDecoder {
    /// A decoder that records the digests of received pages in `digests`, which all decoders of a
    /// migration share.
    #[must_use]
    pub fn new(digests: Arc<DigestTable>) -> Self {
        Self {
            digests,
            decompressor: BlockDecompressor::new(),
            block: Vec::new(),
            page_digests: Vec::new(),
            stats: PageStats::default(),
        }
    }

    /// The pages written so far.
    #[must_use]
    pub fn stats(&self) -> PageStats {
        self.stats
    }

    /// Writes a batch. If this fails for another reason than memory, no page was changed.
    ///
    /// # Errors
    /// When the batch is damaged, or memory cannot be read or written.
    pub fn apply(&mut self, batch: &Batch<'_>, memory: &dyn GuestMemory) -> Result<(), ApplyError> {
        if batch.header.kind == BatchKind::Zeros {
            self.check(batch, &[])?;
            self.clear(batch.runs, memory)?;
        } else {
            let mut block = std::mem::take(&mut self.block);
            let result = self.write(batch, &mut block, memory);
            self.block = block;
            result?;
        }
        let kind = match batch.header.kind {
            BatchKind::Zeros => &mut self.stats.zero,
            BatchKind::Raw | BatchKind::Direct => &mut self.stats.raw,
            BatchKind::Zstd => &mut self.stats.zstd,
            BatchKind::Delta => &mut self.stats.delta,
        };
        let pages = batch.header.pages.into();
        let bytes = batch.wire_bytes();
        *kind += KindStats { pages, bytes };
        Ok(())
    }

    fn clear(&self, runs: &[Run], memory: &dyn GuestMemory) -> Result<(), ApplyError> {
        for &(first, count) in runs {
            self.digests.forget(first, count);
            if !memory.is_untouched(first, count) {
                let refused = memory_error("clear", (first, count));
                memory.write_zeros(first, count).map_err(refused)?;
            }
            self.digests.note_zeros(first, count);
        }
        Ok(())
    }

    fn write(
        &mut self,
        batch: &Batch<'_>,
        block: &mut Vec<u8>,
        memory: &dyn GuestMemory,
    ) -> Result<(), ApplyError> {
        let pages = batch.header.pages;
        let parts = match batch.header.kind {
            BatchKind::Zeros | BatchKind::Raw | BatchKind::Direct => batch.payload.parts(),
            BatchKind::Zstd => {
                // `BatchReader` lets no more than `MAX_BLOCK_PAGES` pages through.
                block.resize(pages as usize * PAGE_BYTES, 0);
                let done = self
                    .decompressor
                    .decompress(batch.payload.contiguous(), block);
                done.map_err(|source| ApplyError::Zstd { pages, source })?;
                vec![&block[..]]
            }
            BatchKind::Delta => {
                block.resize(pages as usize * PAGE_BYTES, 0);
                for_runs(batch.runs, block, |(first, count), bytes| {
                    let read = memory.read(first, bytes);
                    read.map_err(|source| ApplyError::Base {
                        first,
                        count,
                        source,
                    })
                })?;
                apply_deltas(batch, block)?;
                vec![&block[..]]
            }
        };
        let mut digests = std::mem::take(&mut self.page_digests);
        digests.clear();
        if batch.header.kind != BatchKind::Direct {
            let seed = self.digests.seed();
            let all = parts
                .iter()
                .flat_map(|part| part.as_chunks::<PAGE_BYTES>().0.iter());
            digests.extend(all.map(|page| seed.digest(page)));
        }
        let checked = self.check(batch, &digests);
        self.page_digests = digests;
        checked?;
        let mut from = 0;
        for &(first, count) in batch.runs {
            // If the write fails half way, the content of these pages is unknown.
            self.digests.forget(first, count);
            let to = from + count as usize * PAGE_BYTES;
            let written = match payload::slice(&parts, from..to)[..] {
                [whole] => memory.write(first, whole),
                ref several => memory.write_parts(first, several),
            };
            written.map_err(memory_error("write", (first, count)))?;
            from = to;
        }
        for (page, &digest) in pages_of(batch.runs).zip(&self.page_digests) {
            self.digests.note(page, digest);
        }
        Ok(())
    }

    fn check(&self, batch: &Batch<'_>, digests: &[u64]) -> Result<(), ApplyError> {
        let seed = self.digests.seed();
        if wire::check(&batch.header, batch.list, digests, seed) == batch.header.check {
            return Ok(());
        }
        let (sequence, round) = (batch.header.sequence, batch.header.round);
        Err(ApplyError::Check { sequence, round })
    }
}

/// Applies the deltas of a batch to `block`, which holds the old pages.
fn apply_deltas(batch: &Batch<'_>, block: &mut [u8]) -> Result<(), ApplyError> {
    let mut payload = batch.payload.contiguous();
    let pages = batch.header.pages;
    for (page, bytes) in pages_of(batch.runs).zip(block.as_chunks_mut::<PAGE_BYTES>().0) {
        let length = varint::take(&mut payload).and_then(|length| usize::try_from(length).ok());
        let parts = length.and_then(|length| payload.split_at_checked(length));
        let (delta, rest) = parts.ok_or(ApplyError::DeltaLength { pages })?;
        delta::apply(delta, bytes).map_err(|source| ApplyError::Delta { page, source })?;
        payload = rest;
    }
    if payload.is_empty() {
        Ok(())
    } else {
        Err(ApplyError::DeltaLength { pages })
    }
}

/// Calls `act` with each run and its part of `block`.
fn for_runs<E>(
    runs: &[Run],
    mut block: &mut [u8],
    mut act: impl FnMut(Run, &mut [u8]) -> Result<(), E>,
) -> Result<(), E> {
    for &(first, count) in runs {
        let (now, later) = block.split_at_mut(count as usize * PAGE_BYTES);
        act((first, count), now)?;
        block = later;
    }
    Ok(())
}

fn pages_of(runs: &[Run]) -> impl Iterator<Item = u64> {
    runs.iter().flat_map(|&(first, count)| first..first + count)
}

fn memory_error(verb: &'static str, run: Run) -> impl FnOnce(PortError) -> ApplyError {
    let (first, count) = run;
    move |source| ApplyError::Memory {
        verb,
        first,
        count,
        source,
    }
}
