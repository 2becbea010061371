//! The messages of the source.

use rkyv::{Archive, Deserialize, Serialize};

use super::{DiskPages, Offer};
use crate::codes::CodedError;
use crate::id::{Epoch, MigrationId};

/// A message of the source.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum FromSource {
    /// The offer; the first message.
    Offer(Box<Offer>),
    /// Pages of this round follow on the bulk streams.
    RoundBegin {
        /// The round, from 1, each one higher than the last.
        round: u32,
        /// The number of pages in the round.
        pages: u64,
    },
    /// All pages of this round have been given to the bulk streams.
    RoundEnd {
        /// The round.
        round: u32,
        /// The totals of the round.
        totals: RoundTotals,
    },
    /// The guest is paused.
    Switch {
        /// How memory follows.
        kind: SwitchKind,
    },
    /// Pages that the target lacks or has only an old copy of; sent before [`FromSource::State`].
    Missing {
        /// Runs of pages, rising, neither adjacent nor overlapping, also across messages; at most
        /// [`MAX_RUNS`](super::MAX_RUNS).
        runs: Vec<PageRun>,
        /// Whether this is the last message of the list.
        last: bool,
    },
    /// Sent while the guest still runs: the target has old copies of these pages and can give them
    /// up now. They will be listed again in [`FromSource::Missing`].
    Stale {
        /// Runs of pages, rising, neither adjacent nor overlapping; at most
        /// [`MAX_RUNS`](super::MAX_RUNS).
        runs: Vec<PageRun>,
        /// Whether the target must now answer with
        /// [`FromTarget::GaveUp`](super::FromTarget::GaveUp).
        last: bool,
    },
    /// The guest's state without its memory: a [sequence of records](crate::record::RecordWriter).
    State {
        /// The sequence.
        bytes: Vec<u8>,
    },
    /// Digests of pages that the target has; sent before [`FromSource::State`].
    Digests {
        /// Digests of runs of pages, rising and not overlapping; at most
        /// [`MAX_DIGESTS`](super::MAX_DIGESTS).
        runs: Vec<RunDigest>,
        /// Whether this is the last message of the list.
        last: bool,
    },
    /// The source will never again run the guest under this epoch.
    Relinquish {
        /// The epoch that the source gives up.
        epoch: Epoch,
    },
    /// Every page has been sent at least once since the last [`FromSource::Recover`].
    PushDone,
    /// The first message on a new connection after the relinquish; it repeats the relinquish.
    Recover {
        /// The migration.
        migration: MigrationId,
        /// The epoch that the source gave up.
        epoch: Epoch,
    },
    /// The migration has ended, and the guest stays at the source.
    Abort(CodedError),
    /// Asks the peer for a pong, to check that it is alive.
    Ping {
        /// A number that the pong must repeat.
        nonce: u64,
    },
    /// The answer to a ping.
    Pong {
        /// The number in the ping.
        nonce: u64,
    },
    /// Only for a target that [reads disks](super::Accept::reads_disks).
    DiskPages(Box<DiskPages>),
    /// After the handover, and only for a target that [takes frames](super::Accept::takes_frames).
    Frames(Vec<NicFrame>),
}

/// A frame that reached the source for a guest that was paused already.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct NicFrame {
    /// The ID of the NIC.
    pub nic: String,
    /// The frame, after its virtio header.
    pub bytes: Vec<u8>,
}

/// How memory follows a paused guest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SwitchKind {
    /// In a last round with this number.
    LastRound(u32),
    /// In post-copy: the pages of [`FromSource::Missing`] follow after the guest.
    PostCopy,
    /// Memory was handed over as a file.
    Local,
}

/// A run of consecutive pages.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageRun {
    /// The first page.
    pub first: u64,
    /// The number of pages, at least 1.
    pub count: u64,
}

/// The totals of a round.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RoundTotals {
    /// The number of batches on each bulk stream.
    pub batches: Vec<u64>,
    /// The number of pages in all batches.
    pub pages: u64,
    /// The length of all batches, in bytes.
    pub bytes: u64,
}

/// The digest of a run of pages.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunDigest {
    /// The pages.
    pub run: PageRun,
    /// XXH3-64 (seed 0) of their bytes.
    pub digest: u64,
}
