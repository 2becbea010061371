//! The events that the source's driver reports to its machine, and the commands that it receives.

use std::time::Duration;

use godwit_proto::codes::CodedError;
use godwit_proto::id::Epoch;
use godwit_proto::migrate::{FromSource, FromTarget, PageRun, RunDigest};

#[cfg(doc)]
use super::Source;
use crate::PageSet;
use crate::forecast::OnDisk;
use crate::report::{BytesByKind, Outcome};

/// An event that the driver reports to the machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// A message of the target, on the control or fault stream.
    Control(FromTarget),
    /// [`Command::StartDirtyLog`] is done: the pages that may hold data. Every other page is zero, or will be reported
    /// by the log.
    DirtyLogStarted(PageSet),
    /// [`Command::CollectDirty`] is done: pages written since they were last armed.
    Dirty(PageSet),
    /// [`Command::SendRound`] is done: all batches were given to the link.
    RoundSent(RoundSent),
    /// How the round that is being sent goes.
    RoundMeasured(RoundSoFar),
    /// [`Command::OpenWindow`] is done: the change of owner is announced.
    WindowOpened,
    /// [`Command::PauseGuest`] is done.
    Paused,
    /// [`Command::SaveState`] is done.
    Saved(Vec<u8>),
    /// [`Command::DigestMemory`] is done.
    Digests(Vec<RunDigest>),
    /// [`Command::ResumeGuest`] is done.
    Resumed,
    /// [`Command::SendPages`] is done.
    PagesSent {
        /// The pages.
        run: PageRun,
        /// Bytes on the wire.
        bytes: BytesByKind,
    },
    /// In post-copy: these pages were never touched, so pushes of them can be large (MIG-26). Only a hint.
    HoleFound(PageRun),
    /// A command failed.
    Failed {
        /// The step that failed.
        step: Step,
        /// The reason.
        error: CodedError,
    },
    /// The target sent something on the control or fault stream that is not a valid message (MIG-04).
    Malformed(CodedError),
    /// The connection is lost.
    LinkLost,
    /// As [`Event::LinkLost`], with the cause that the transport knows.
    LinkFailed(CodedError),
    /// [`Command::Redial`] is done: there is a new connection, on which nothing has been sent.
    LinkRestored,
    /// The user cancels the migration.
    Cancel,
    /// Time has passed; due at [`Source::deadline`].
    Tick,
}

/// A command that can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// [`Command::StartDirtyLog`].
    StartDirtyLog,
    /// [`Command::CollectDirty`].
    CollectDirty,
    /// [`Command::SendRound`].
    SendRound,
    /// [`Command::SetThrottle`].
    SetThrottle,
    /// [`Command::OpenWindow`]; also when the control plane refuses.
    OpenWindow,
    /// [`Command::PauseGuest`]; after a failure the guest runs.
    PauseGuest,
    /// [`Command::SaveState`].
    SaveState,
    /// [`Command::DigestMemory`].
    DigestMemory,
    /// [`Command::ResumeGuest`].
    ResumeGuest,
    /// [`Command::SendPages`].
    SendPages,
}

/// What the driver sent in a round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoundSent {
    /// The round.
    pub round: u32,
    /// Batches sent, by bulk stream.
    pub batches: Vec<u64>,
    /// Pages sent.
    pub pages: u64,
    /// Of those, pages that were neither zero nor unchanged.
    pub content_pages: u64,
    /// Further pages, which the target has read from its disks.
    pub from_disk_pages: u64,
    /// Bytes sent.
    pub bytes: BytesByKind,
    /// Pages that were left out because time ran out, or a disk was too slow; `None` if all were sent.
    pub left: Option<PageSet>,
}

/// What was measured of a round that is being sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundSoFar {
    /// The round.
    pub round: u32,
    /// Pages sent, of any kind.
    pub pages: u64,
    /// Of those, pages that were neither zero nor unchanged.
    pub content_pages: u64,
    /// Bytes on the wire.
    pub wire_bytes: u64,
    /// Time since the round began.
    pub duration: Duration,
    /// Pages that a switch now would have to send: those of this round that are left, and those that the guest has
    /// written since it began.
    pub pending_pages: u64,
    /// Pages that the guest has written since the round began.
    pub written_pages: u64,
}

/// The purpose of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundKind {
    /// Copy memory while the guest runs: the dirty log is armed for the pages first.
    Copy,
    /// Send the last pages of the paused guest: nothing is armed.
    Last,
    /// Send the first sample for a forecast: the dirty log is armed for all memory first. Every sample
    /// leaves out pages that were never touched.
    FirstSample,
    /// Send a further sample: nothing is armed.
    Sample,
}

/// A command to the driver. Commands are carried out in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// Send on the control stream. Dropped when the link is down.
    SendControl(FromSource),
    /// Start the dirty log, then find the pages that may hold data: [`Event::DirtyLogStarted`].
    StartDirtyLog,
    /// Collect the dirty pages: [`Event::Dirty`].
    CollectDirty,
    /// Arm the dirty log as `kind` says; then read, encode and send `pages` on the bulk streams, marked
    /// with the round: [`Event::RoundSent`].
    SendRound {
        /// The round.
        round: u32,
        /// Its pages.
        pages: PageSet,
        /// The purpose of the round.
        kind: RoundKind,
        /// Pages that are not being sent after this time are left out.
        within: Option<Duration>,
    },
    /// Drop all pages that are not sent yet. No [`Event::RoundSent`] is expected afterwards.
    StopSending,
    /// Throttle the vCPUs by this part of their time; 0 to 99 percent.
    SetThrottle(u8),
    /// Announce the change of owner: [`Event::WindowOpened`].
    OpenWindow,
    /// Pause the guest: [`Event::Paused`].
    PauseGuest,
    /// Save the state of the paused guest: [`Event::Saved`].
    SaveState,
    /// Compute the digests of these pages of the paused guest: [`Event::Digests`].
    DigestMemory(PageSet),
    /// Resume the guest here, also while a pause is under way: [`Event::Resumed`].
    ResumeGuest,
    /// Stop the dirty log.
    StopDirtyLog,
    /// Promise never to run this epoch again. The promise is only written to memory, so this cannot
    /// fail.
    Relinquish(Epoch),
    /// Send pages in post-copy: [`Event::PagesSent`].
    SendPages {
        /// The pages.
        run: PageRun,
        /// Whether the target requested them: they go on the fault stream, before all others.
        requested: bool,
    },
    /// Drop the connection with all that is queued on it, and dial until a connection succeeds or
    /// [`Command::Finish`] comes: [`Event::LinkRestored`].
    Redial,
    /// The migration has ended; the receipt is [`Source::receipt`].
    Finish(Outcome),
}

/// The origin of a migration, for the receipt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The user or component that asks for the migration.
    pub asked_by: String,
    /// The reason for it.
    pub why: String,
}

/// What a forecast measures.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SurveyScope {
    /// How long the guest is watched.
    pub watch: Duration,
    /// Its pages of RAM. Those after them belong to disks.
    pub ram_pages: u64,
    /// The part of RAM that is also on its disks.
    pub on_disk: OnDisk,
}
