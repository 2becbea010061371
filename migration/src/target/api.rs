//! The events that the target's driver reports to its machine, and the commands that it receives.

use std::time::Duration;

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Epoch;
use godwit_proto::migrate::{Accept, FromSource, FromTarget, Offer, PageRun, RunDigest};

#[cfg(doc)]
use super::Target;
use crate::PageSet;

/// An event that the driver reports to the machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// A message of the source on the control stream.
    Control(FromSource),
    /// [`Command::Prepare`] is done.
    Prepared(Accept),
    /// [`Command::Prepare`] found reasons to refuse the offer; these are all of them.
    Refused(Vec<CodedError>),
    /// A batch from a bulk stream was checked and written into memory.
    BatchApplied {
        /// The round that the batch is marked with.
        round: u32,
        /// The stream that it came on, from 0.
        stream: u16,
        /// The number of its pages.
        pages: u64,
    },
    /// [`Command::GiveUp`] is done.
    GivenUp,
    /// [`Command::CheckDigests`] is done.
    DigestsChecked {
        /// The number of runs that differ.
        wrong: u64,
    },
    /// [`Command::RegisterMissing`] is done.
    MissingRegistered,
    /// [`Command::RestoreState`] is done.
    Restored,
    /// [`Command::ResumeGuest`] is done: the guest runs.
    Resumed,
    /// A vCPU or device waits for one of these missing pages; the others are its neighbours.
    Fault(PageRun),
    /// Pages were installed in post-copy.
    PagesInstalled(PageRun),
    /// The guest has ended after it ran here: its memory is not needed any more.
    GuestEnded,
    /// A command failed.
    Failed {
        /// The step that failed.
        step: Step,
        /// The reason.
        error: CodedError,
    },
    /// The source sent something on the control stream that is not a valid message (MIG-04).
    Malformed(CodedError),
    /// The connection is lost.
    LinkLost,
    /// As [`Event::LinkLost`], with the cause that the transport knows.
    LinkFailed(CodedError),
    /// The source has connected again and has not sent anything yet.
    LinkRestored,
    /// The user cancels the migration.
    Cancel,
    /// Time has passed; due at [`Target::deadline`].
    Tick,
}

/// A command, or other work of the driver, that can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// [`Command::Prepare`], for other reasons than a refusal.
    Prepare,
    /// Writing a batch into memory.
    ApplyBatch,
    /// [`Command::GiveUp`].
    GiveUp,
    /// [`Command::CheckDigests`].
    CheckDigests,
    /// [`Command::RegisterMissing`].
    RegisterMissing,
    /// [`Command::RestoreState`].
    RestoreState,
    /// [`Command::ResumeGuest`]; after a failure the guest has not run a single instruction.
    ResumeGuest,
    /// Installing pages in post-copy.
    InstallPages,
}

/// A command to the driver. Commands are carried out in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Check the offer and build the guest, without writing a disk: [`Event::Prepared`] or
    /// [`Event::Refused`].
    Prepare(Box<Offer>),
    /// Send on the control stream. Dropped when the link is down.
    SendControl(FromTarget),
    /// Send a [`FromTarget::PageRequest`] on the fault stream. Dropped when the link is down.
    RequestPages(PageRun),
    /// Discard the contents of these pages, because the source will send them again:
    /// [`Event::GivenUp`].
    GiveUp(PageSet),
    /// Compare pages in memory with these digests: [`Event::DigestsChecked`].
    CheckDigests(Vec<RunDigest>),
    /// Make accesses to these pages wait, whatever they hold: [`Event::MissingRegistered`].
    RegisterMissing(PageSet),
    /// Restore the state, which may touch missing pages: [`Event::Restored`].
    RestoreState(Vec<u8>),
    /// Run the guest under this epoch, if this host's proof of ownership is alive:
    /// [`Event::Resumed`].
    ResumeGuest(Epoch),
    /// Announce the guest's new place to the network.
    AnnounceNetwork,
    /// All memory is here. The handling of page faults ends, and the guest may be migrated again.
    /// Issued before the source is told.
    MemoryWhole,
    /// Destroy the guest that was built here. It has not run.
    Discard,
    /// The migration has ended. The machine may be kept for a while to answer a source that
    /// redials; it then only issues [`Command::SendControl`].
    Finish(Outcome),
}

/// How a migration ended, seen from the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The guest runs here with all its memory.
    Completed,
    /// The target refused the offer, for all of these reasons.
    Refused(Vec<CodedError>),
    /// The guest never ran here.
    NeverRan(CodedError),
    /// The guest runs here and waits for pages that are lost.
    PagesLost {
        /// The number of lost pages.
        pages: u64,
        /// The reason.
        error: CodedError,
    },
}

impl Outcome {
    /// Whether the source only wanted a forecast (MIG-80).
    pub fn is_forecast(&self) -> bool {
        matches!(self, Self::NeverRan(error) if error.code() == ErrorCode::OnlyForecast)
    }
}

/// Limits that the target enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The most pages of a guest, at most 2^40; each set of pages takes one bit per page.
    pub max_pages: u64,
    /// The longest time from the connection to the offer; default 10 s.
    pub offer_timeout: Duration,
    /// The longest time for building the guest; default 60 s.
    pub prepare_timeout: Duration,
    /// The longest silence of the source before the target is ready; default 120 s.
    pub silence: Duration,
    /// How long the target waits for the source to redial once it may have relinquished. `None`: as long as the
    /// source's user said, up to a day.
    pub recovery_window: Option<Duration>,
}

impl Limits {
    /// The default limits, for guests of up to `max_pages` pages.
    pub fn new(max_pages: u64) -> Self {
        Self {
            max_pages: max_pages.min(1 << 40),
            offer_timeout: Duration::from_secs(10),
            prepare_timeout: Duration::from_secs(60),
            silence: Duration::from_secs(120),
            recovery_window: None,
        }
    }
}
