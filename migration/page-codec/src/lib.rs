//! The page codec and the format of bulk streams.
//!
//! Pure: reads no clock, does no I/O, starts no thread. At the source a [`PageEncoder`] for each
//! bulk stream turns runs of pages into bytes; at the target a [`BatchReader`] splits the bytes into
//! [`Batch`]es and a [`PageDecoder`] writes those into memory. All encoders share [`SentPages`], all
//! decoders a [`DigestTable`].
//!
//! Bytes from the peer are used only after every length was checked against the guest and the
//! limits, and content is written only after its digest was checked. Nothing that a peer sends makes
//! this crate panic or hold more than one batch.
//!
//! ```
//! # use std::{sync::Arc, time::{Duration, Instant}};
//! # use {godwit_page_codec::*, godwit_proto::PageSet};
//! # fn copy(source: &dyn GuestMemory, target: &dyn GuestMemory) -> Result<(), Box<dyn std::error::Error>> {
//! let seed = DigestSeed(42);
//! let known = Arc::new(DigestTable::new(source.pages(), seed));
//! let sent = Arc::new(SentPages::new(known, DEFAULT_COPIES_BYTES));
//! let start = Instant::now();
//! let chooser = CodecChooser::new(Compression::Auto);
//! let mut encoder = PageEncoder::new(sent, chooser, Box::new(move || start.elapsed()));
//! let mut bytes = Vec::new();
//! encoder.encode(source, PageSet::full(source.pages()).runs(), 0, &mut bytes)?;
//! encoder.codec_mut().observe_link(bytes.len() as u64, Duration::from_millis(9), true);
//!
//! let mut reader = BatchReader::new(PAGE_VERSIONS.newest(), target.pages());
//! let received = Arc::new(DigestTable::new(target.pages(), seed));
//! let mut decoder = PageDecoder::new(received);
//! let mut input = &bytes[..];
//! while let Some(batch) = reader.next(&mut input)? {
//!     decoder.apply(&batch, target)?;
//! }
//! reader.finish()?;
//! # Ok(())
//! # }
//! ```
//!
//! These rules of the specification hold here:
//!
//! - **MIG-70** Bulk streams carry batches of pages in the format of [`wire`], in the version that
//!   both sides negotiated. A sender writes the newest common version; each build reads its own
//!   version and the one before.
//! - **MIG-71** Zero pages are sent as ranges. The target does not touch memory for them that was
//!   never touched.
//! - **MIG-72** A page is not sent if its digest is that of the target's content.
//! - **MIG-73** The base of a delta is the page as it is at the target after all earlier batches.
//!   The check of the batch covers the result.
//! - **MIG-74** A block is at most 64 pages in one zstd frame that is shorter than the pages; else
//!   it is sent raw.
//! - **MIG-75** All batches of a page in one round are sent over one stream. A round begins at the
//!   target only when all streams have finished the one before.
//! - **MIG-76** When a batch was lost with its stream, or the target discarded pages (at the switch
//!   to post-copy), the source forgets their digests ([`DigestTable::forget`]) before it encodes
//!   them again. Requested pages are sent whole, whatever the target has
//!   ([`PageEncoder::sending_always`]).
//! - **MIG-77** Sequence numbers on a stream start at 0 and have no gaps; rounds never fall.
//! - **MIG-78** A block is compressed only if that is measured to move more guest bytes a second
//!   than sending it raw.
//! - **MIG-79** Both sides keep the digests of the pages that were sent. When the guest returns,
//!   pages that are the same there are not sent.

#![forbid(unsafe_code)]

mod block;
mod cache;
mod codec;
mod comparison;
mod decoder;
mod delta;
mod digest;
mod encoder;
mod fast_start;
mod guest_memory;
mod link_estimate;
mod output;
mod parts;
mod payload;
mod reader;
mod resending;
mod sent;
mod sink;
mod stats;
#[cfg(test)]
mod tests;
mod varint;
pub mod wire;
mod zero;

pub use block::looks_random;
pub use codec::{Codec, CodecChooser, Compression};
pub use decoder::{ApplyError, PageDecoder};
pub use delta::DeltaError;
pub use digest::{DigestSeed, DigestTable};
pub use encoder::{Clock, EncodeError, PageEncoder};
pub use guest_memory::{GuestMemory, PAGE_BYTES, PortError};
pub use output::BlockPool;
pub use reader::{Batch, BatchReader};
pub use sent::SentPages;
pub use stats::{KindStats, PageStats};
pub use wire::{BatchHeader, BatchKind, PAGE_VERSIONS, Run, WireError};
pub use zero::is_zero;

/// The default memory of a source for deltas, in bytes: copies of pages and digests of their parts.
/// With the buffers of the streams this makes 64 MiB.
pub const DEFAULT_COPIES_BYTES: u64 = 40 << 20;
