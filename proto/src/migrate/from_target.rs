//! The messages of the target.

use rkyv::{Archive, Deserialize, Serialize};

use super::{DiskPagesFound, PageRun};
use crate::codes::CodedError;
use crate::field::{self, Optional};
use crate::id::Epoch;

/// A message of the target.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum FromTarget {
    /// The target accepts the offer: the guest is built.
    Accept(Accept),
    /// The target refuses the offer, for all of these reasons; at most
    /// [`MAX_REASONS`](super::MAX_REASONS).
    Refuse(Vec<CodedError>),
    /// Every batch of the round is in memory.
    RoundAck {
        /// The round.
        round: u32,
    },
    /// The pages of [`FromSource::Stale`](super::FromSource::Stale) are given up.
    GaveUp,
    /// All pages that the source announced are in memory, and the state is restored.
    Ready,
    /// The guest runs at the target. Repeated after a [`FromSource::Recover`](super::FromSource::Recover).
    Resumed(ResumeTimes),
    /// The guest was not started at the target, and never will be under this epoch.
    NotStarted {
        /// The epoch that the source gave up.
        epoch: Epoch,
        /// The reason.
        error: CodedError,
    },
    /// Requests pages that a vCPU waits for. Sent on the fault stream.
    PageRequest(PageRun),
    /// A piece of the bitmap of pages that have arrived, in answer to a
    /// [`FromSource::Recover`](super::FromSource::Recover).
    Received {
        /// The first page of the piece, a multiple of 64.
        first: u64,
        /// One bit for each page, lowest first; at most
        /// [`MAX_BITMAP_WORDS`](super::MAX_BITMAP_WORDS).
        words: Vec<u64>,
        /// Whether this is the last piece.
        last: bool,
    },
    /// Memory is complete and the change of owner is committed: the source may free its memory.
    Complete,
    /// The migration has ended, and the guest stays at the source.
    Abort(CodedError),
    /// The user at the target cancels the migration, if that is still possible.
    Cancel,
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
    /// The last message, after [`FromTarget::Complete`]: when the guest sent its first frame on a
    /// network.
    FirstFrame {
        /// Nanoseconds from the resume to that frame, by the target's clock. `None` if the guest has
        /// no network, or sent no frame until memory was complete and 1 s had passed.
        after_resume_ns: Option<u64>,
    },
    /// The answer to [`FromSource::DiskPages`](super::FromSource::DiskPages).
    DiskPagesFound(Box<DiskPagesFound>),
}

/// How the target accepts a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Accept {
    /// Whether the target has the guest's memory as it was at the end of
    /// [`Offer::retained`](super::Offer::retained), so that pages with the same digest need not be sent.
    pub retained: bool,
    /// Whether the guest can run at the target before its memory is there.
    pub post_copy: bool,
    /// Whether the target understands [`FromSource::DiskPages`](super::FromSource::DiskPages).
    #[rkyv(with = Optional<{ field::name("accept.disks") }>)]
    pub reads_disks: bool,
    /// Whether the target understands [`FromSource::Frames`](super::FromSource::Frames).
    #[rkyv(with = Optional<{ field::name("accept.frames") }>)]
    pub takes_frames: bool,
}

/// The target's part of the blackout, in nanoseconds, by its own clock.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResumeTimes {
    /// From the arrival of the last page or state to the restored state.
    pub restore_ns: u64,
    /// From the relinquish until the guest runs.
    pub resume_ns: u64,
}
