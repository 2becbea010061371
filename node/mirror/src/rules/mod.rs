//! The rules of replication. Time comes as an argument and disks are a [`Medium`], so they are deterministic.

mod backlog;
mod compare;
pub(crate) mod digests;
mod dirty;
mod flush_record;
mod obsolete;
mod peer;
mod ranges;
mod regions;
mod replica;
mod share;
mod sparse;
mod undo;
mod writer;

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use godwit_proto::cluster::ReplicaId;
use godwit_proto::replica_file::{DataGeneration, SECTOR_BYTES};

pub(crate) use dirty::{Amount, DirtyWindow};
pub use flush_record::FlushRecord;
pub use regions::Regions;
pub use replica::Replica;
pub(crate) use undo::{Rewinder, UndoEntry, UndoLog};
pub use undo::{UndoLoss, UndoRequest};
pub use writer::{Finished, FlushClock, HANG_REASON, Job, MarkBatch, Route, Writer};

/// The ticket of a [`Request::Ping`] that asks for a receipt. The server withholds the response while its disk is behind, so it may
/// follow later ones (REP-20). A server of format version 3 responds immediately.
pub(crate) const RECEIPT: u64 = 0;
/// The ticket of a [`Request::Flush`] that only tests the replica's disk (REP-33). The writer's tickets start at 1.
pub(crate) const PROBE: u64 = 0;
/// How often a server that has work sends [`Response::Working`].
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The error of [`Medium::save`] at its limit. The writer has such a replica retained.
pub(crate) const SAVED_BLOCKS_FULL: io::ErrorKind = io::ErrorKind::FileTooLarge;

/// A replica's storage. Clones refer to the same storage. Every method may fail with the disk's error.
#[allow(clippy::missing_errors_doc)]
pub trait Medium: Clone {
    /// The unit of comparison.
    const BLOCK_BYTES: u64 = 4096;
    /// The most data in one message; a multiple of a block.
    const CHUNK_BYTES: u64 = 1 << 20;
    /// The unit of marks; a multiple of a chunk.
    const REGION_BYTES: u64 = godwit_proto::replica_file::REGION_BYTES;
    /// A burst must miss this many marks before their neighbors are marked too (REP-22).
    const BURST_MISSES: u64 = 128;
    /// After this many erasures of digests in 5 s, a direct write withholds those of its neighbors too.
    const BURST_ERASURES: u64 = 16;
    /// How long a region that is written repeatedly may keep its mark without a write.
    const WARM_TIME: Duration = Duration::from_secs(60);
    /// The size of each replica's queue for the guest's writes.
    const QUEUE_BYTES: u64 = 16 << 20;
    /// The size of a standby's undo log at which the guest waits for a checkpoint.
    const UNDO_BYTES: u64 = 32 * Self::CHUNK_BYTES;

    /// The size of the volume, according to the metadata.
    fn size(&self) -> u64;
    /// The length of the data. The replica's node extends it when the volume grows, before the size follows (REP-14).
    fn length(&self) -> io::Result<u64>;
    /// The size of the data without its holes, or more.
    fn allocated_bytes(&self) -> u64;
    /// Durably raises the size. The length and the marks for it are durable already.
    fn grow(&self, size: u64) -> io::Result<()>;
    /// Reads a range.
    fn read(&self, range: Range<u64>) -> io::Result<Bytes>;
    /// Changes a range. After an error, any part of it may have changed.
    fn apply(&self, change: &Change) -> io::Result<()>;
    /// Durably keeps the changes that restore these blocks (REP-32).
    fn save(&self, blocks: Vec<Change>) -> io::Result<()>;
    /// An offset up to which everything from `offset` on is zero.
    fn next_data(&self, offset: u64) -> u64;
    /// Makes all changes durable. After an error, reads return what the disk has.
    fn sync(&self) -> io::Result<()>;
    /// Reads the metadata.
    fn load(&self) -> io::Result<Metadata>;
    /// Writes the marks from this byte of the bitmap on, without a sync. A power cut may leave any mix of old and new marks.
    fn store_marks(&self, offset: usize, marks: &[u8]) -> io::Result<()>;
    /// Writes the metadata except for the marks.
    fn store(&self, metadata: &Metadata, is_durable: bool) -> io::Result<()>;
    /// Writes only the flush record, without a sync.
    fn store_record(&self, record: &FlushRecord) -> io::Result<()>;
    /// Ensures that the next sync of the data makes the flush record durable too. With `with_data`, the data is written meanwhile.
    fn write_out_record(&self, with_data: bool) -> io::Result<()>;
    /// Frees the saved blocks that have expired.
    fn expire(&self) {}
    /// Reads a sector of the metadata's digests.
    fn read_sector(&self, offset: u64) -> io::Result<[u8; SECTOR_BYTES]>;
    /// Writes one, without a sync.
    fn write_sector(&self, offset: u64, sector: &[u8; SECTOR_BYTES]) -> io::Result<()>;
    /// The modification time of the data, in units of about 2^-30 s.
    fn modified(&self) -> io::Result<u64>;
    /// The modification time that a write would set now.
    fn clock(&self) -> u64;
    /// Makes the metadata durable.
    fn sync_metadata(&self) -> io::Result<()>;
    /// The number of those syncs that have failed, if one can take the error of another thread's writes.
    fn metadata_failures(&self) -> u64 {
        0
    }
    /// As [`Medium::sync_metadata`], but also fails if [`Medium::metadata_failures`] has risen since before the caller's writes.
    fn sync_metadata_since(&self, _failures: u64) -> io::Result<()> {
        self.sync_metadata()
    }
    /// Whether a call of another thread has made no progress for a while.
    fn is_stalled(&self) -> bool {
        false
    }
    /// Whether a call has failed because the disk hangs. It may still take effect, and all others fail until [`Medium::resume`].
    fn is_abandoned(&self) -> bool {
        false
    }
    /// Accepts calls again if all abandoned ones have ended, and returns whether they have. Fails if one of them has.
    fn resume(&self) -> io::Result<bool> {
        Ok(true)
    }
}

/// What a replica stores beside its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metadata {
    /// The highest term that it has seen.
    pub term: u64,
    /// The term whose final content it has, or 0.
    pub seal: u64,
    /// The regions in which it may differ from other replicas.
    pub marks: Regions,
    /// The age of its content.
    pub generation: DataGeneration,
    /// Its latest flushes.
    pub flushes: FlushRecord,
}

/// A change of a volume's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Write at most a chunk at this offset.
    Write(u64, Bytes),
    /// Fill this range with zeros.
    Zero(Range<u64>),
}

impl Change {
    /// The bytes that it changes.
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        match self {
            Self::Write(offset, data) => *offset..offset.saturating_add(data.len() as u64),
            Self::Zero(range) => range.clone(),
        }
    }
}

/// A writer's message on an open connection. A replica handles them in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A change by the guest.
    Change(Change),
    /// A change by a resync or a scrub.
    Repair(Change),
    /// Durably save these ascending ranges of one chunk, because repairs follow (REP-32).
    Save(Vec<Range<u64>>),
    /// Sync, and respond with this ticket.
    Flush(u64),
    /// Store this record. The next flush makes it durable.
    Flushes(FlushRecord),
    /// Respond with this ticket.
    Ping(u64),
    /// Send the digests of the chunk at `offset`.
    Digest {
        /// The start of the chunk.
        offset: u64,
        /// Random, so that a guest cannot prepare blocks with equal digests.
        seed: u64,
    },
    /// The writer's size of the volume. This is the first request, and is repeated when the volume grows.
    Size(u64),
    /// Send the content of this range, which is at most a chunk.
    Read(Range<u64>),
    /// Store these digests of consecutive regions, from this region on (REP-23).
    Record(u64, Vec<u64>),
    /// Send the stored digest of this region.
    Recall(u64),
    /// Durably store this generation.
    Generation(DataGeneration),
    /// Durably mark these ascending runs of regions, because changes are likely to follow.
    Mark(Vec<Range<u64>>),
    /// Clear all marks except these.
    Clear(Regions),
    /// Change the undo log (REP-31).
    Undo(UndoRequest),
    /// The writer has finished. This is the last request.
    Seal,
}

impl Request {
    /// Whether the replica responds to it. A connection ends at any other response.
    pub(crate) const fn has_response(&self) -> bool {
        matches!(
            self,
            Self::Flush(_) | Self::Ping(_) | Self::Digest { .. } | Self::Read(_) | Self::Recall(_)
        )
    }
}

/// The size of requests in a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    /// Bytes of repairs.
    pub repairs: u64,
    /// Bytes of all other requests.
    pub others: u64,
}

impl Weight {
    /// What a request counts without its data.
    const OVERHEAD: u64 = 64;

    /// Adds a request.
    pub fn add(&mut self, request: &Request) {
        match request {
            Request::Repair(Change::Write(_, data)) => {
                self.repairs += Self::OVERHEAD + data.len() as u64;
            }
            Request::Repair(Change::Zero(_)) => self.repairs += Self::OVERHEAD,
            Request::Change(Change::Write(_, data)) => {
                self.others += Self::OVERHEAD + data.len() as u64;
            }
            _ => self.others += Self::OVERHEAD,
        }
    }
}

/// A replica's message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The replica has stored the writer's term. This is the first response.
    Opened {
        /// The seal that it had.
        seal: u64,
        /// Its size.
        size: u64,
        /// Its marks.
        marks: Regions,
        /// Its generation. `None` if one end has format version 3, which knows neither generations nor reads.
        generation: Option<DataGeneration>,
        /// Its latest flushes.
        flushes: FlushRecord,
    },
    /// See [`Request::Read`]. Empty if the range is unreadable.
    Data(Bytes),
    /// See [`Request::Recall`]; 0 if there is none.
    Recalled(u64),
    /// See [`Request::Flush`].
    Flushed(u64),
    /// See [`Request::Ping`].
    Pong(u64),
    /// A [`Response::Pong`] that fails the barriers before it (REP-31).
    UndoLost(u64, UndoLoss),
    /// A heartbeat, with the time that the replica has spent in syncs on this connection.
    Working(Duration),
    /// The digest of each block of the requested chunk.
    Digests(Vec<u128>),
    /// The requested chunk, and everything after it up to this offset, is zero.
    Hole(u64),
    /// The replica has failed for this reason, and closes the connection.
    Failed(String),
    /// It cannot save more blocks (REP-32), and closes the connection.
    SavedBlocksFull,
}

impl From<&io::Error> for Response {
    fn from(error: &io::Error) -> Self {
        match error.kind() == SAVED_BLOCKS_FULL && error.raw_os_error().is_none() {
            true => Self::SavedBlocksFull,
            false => Self::Failed(error.to_string()),
        }
    }
}

/// One connection of a writer to a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkId {
    /// The writer's term.
    pub term: u64,
    /// The replica.
    pub replica: ReplicaId,
    /// Counts the writer's connections to the replica.
    pub attempt: u64,
}

/// What happened on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// Requests have left the queue.
    Sent(Weight),
    /// The replica has responded.
    Received(Response),
    /// The connection has ended, or could not be made.
    Broken(String),
}
