//! The reports of a migration: live progress, and the receipt at its end.
//!
//! Both serialise to JSON: times in milliseconds (`_ms`), with fractions.

mod table;

use std::net::SocketAddr;
use std::time::Duration;

use godwit_proto::codes::CodedError;
use serde::{Serialize, Serializer};

use crate::policy::Reason;
pub(crate) use table::{Bytes, Ms};

/// The phase of a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The target builds the guest.
    #[default]
    Preparing,
    /// Memory is copied while the guest runs.
    Copying,
    /// Samples are sent for a forecast; the guest is not moved.
    Forecasting,
    /// The change of owner is announced, and the guest still runs at the source.
    OpeningWindow,
    /// The guest is paused.
    Switching,
    /// The source has relinquished the guest; the target is about to run it.
    HandedOver,
    /// The guest runs at the target, and its memory follows.
    PostCopy,
    /// The link was cut after the relinquish, and the source redials.
    Recovering,
    /// The migration failed, and the guest is being resumed at the source.
    Unwinding,
    /// The migration has ended.
    Finished,
}

/// Bytes on the wire, by kind of page data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BytesByKind {
    /// Ranges of zero pages.
    pub zero: u64,
    /// Ranges of pages that the target already has.
    pub unchanged: u64,
    /// Deltas to an earlier copy.
    pub delta: u64,
    /// Compressed blocks.
    pub zstd: u64,
    /// Uncompressed pages.
    pub raw: u64,
    /// Places and digests of pages that are on a disk.
    pub references: u64,
}

impl BytesByKind {
    /// The sum of all kinds.
    pub fn total(&self) -> u64 {
        self.zero + self.unchanged + self.delta + self.zstd + self.raw + self.references
    }

    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        self.zero += other.zero;
        self.unchanged += other.unchanged;
        self.delta += other.delta;
        self.zstd += other.zstd;
        self.raw += other.raw;
        self.references += other.references;
    }
}

/// The progress of a migration under way.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Progress {
    /// Time since the migration began.
    #[serde(rename = "at_ms", serialize_with = "as_ms")]
    pub at: Duration,
    /// The current phase.
    pub phase: Phase,
    /// The round, from 1; 0 before the first.
    pub round: u32,
    /// Pages left of this round; in post-copy, pages that are not sent yet.
    pub remaining_pages: u64,
    /// Bytes sent so far.
    pub sent_bytes: u64,
    /// Measured bytes a second; 0 before the first measurement.
    pub link_rate: f64,
    /// Pages a second that the guest writes.
    pub dirty_rate: f64,
    /// Time taken from vCPUs, percent.
    pub throttle_percent: u8,
    /// Predicted blackout of a switch now.
    #[serde(rename = "predicted_downtime_ms", serialize_with = "as_optional_ms")]
    pub predicted_downtime: Option<Duration>,
    /// Remaining time as shown; it never grows, see [`Eta`](crate::policy::Eta).
    #[serde(rename = "eta_ms", serialize_with = "as_optional_ms")]
    pub eta: Option<Duration>,
    /// Whether the remaining time is known to be longer than [`Progress::eta`].
    pub eta_late: bool,
}

/// A finished round.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct RoundReport {
    /// The round, from 1.
    pub round: u32,
    /// Start of the round, since the migration began.
    #[serde(rename = "began_ms", serialize_with = "as_ms")]
    pub began: Duration,
    /// From its start to its acknowledgement.
    #[serde(rename = "duration_ms", serialize_with = "as_ms")]
    pub duration: Duration,
    /// Pages sent, or read from a disk by the target.
    pub pages: u64,
    /// Bytes sent.
    pub bytes: BytesByKind,
    /// Dirty pages at the end of the round.
    pub dirty_pages: u64,
    /// Pages a second that the guest wrote.
    pub dirty_rate: f64,
    /// Measured link rate, bytes a second.
    pub link_rate: f64,
    /// Throttle during the round, percent.
    pub throttle_percent: u8,
    /// Predicted blackout of a switch after this round.
    #[serde(rename = "predicted_downtime_ms", serialize_with = "as_ms")]
    pub predicted_downtime: Duration,
    /// The reason for the decision after this round; `None` in the last one.
    pub reason: Option<Reason>,
}

/// The parts of the blackout, measured at the source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Blackout {
    /// From the command to pause until vCPUs and devices stood still.
    #[serde(rename = "pause_ms", serialize_with = "as_ms")]
    pub pause: Duration,
    /// From then until all last pages were given to the link; zero in post-copy.
    #[serde(rename = "last_pages_ms", serialize_with = "as_ms")]
    pub last_pages: Duration,
    /// Saving the state, as far as the last pages did not hide it, and restoring it.
    #[serde(rename = "state_ms", serialize_with = "as_ms")]
    pub state: Duration,
    /// The rest of the blackout: the time that messages took on the link.
    #[serde(rename = "wire_ms", serialize_with = "as_ms")]
    pub wire: Duration,
    /// From the relinquish until the guest ran, measured at the target.
    #[serde(rename = "resume_ms", serialize_with = "as_ms")]
    pub resume: Duration,
    /// From the command to pause until the source learnt that the guest runs.
    #[serde(rename = "total_ms", serialize_with = "as_ms")]
    pub total: Duration,
    /// The blackout as the guest's network peers saw it: until its first frame left the target. It is
    /// too long by at most the one-way delay of the link, because `total` ends at the source. `None`
    /// when the guest has no network or sent no frame within about 1 s, as an idle guest whose driver
    /// cannot announce it.
    #[serde(rename = "outside_ms", serialize_with = "as_optional_ms")]
    pub outside: Option<Duration>,
}

/// How a migration ended, seen from the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The guest runs at the target with all its memory.
    Completed,
    /// The guest runs at the source, undisturbed; the migration can be tried again.
    StayedAtSource(CodedError),
    /// The target refused the offer, for all of these reasons; the guest was not touched.
    Refused(Vec<CodedError>),
    /// The guest is paused at the source and cannot be resumed there.
    SourceStuck(CodedError),
    /// The source has relinquished the guest, and the target says that it never ran and never will.
    /// The guest may be revived at the source, under a new epoch.
    NeverStarted(CodedError),
    /// The source has relinquished the guest, and the target cannot be reached. The guest may run
    /// there; it will never run at the source under the old epoch.
    Unconfirmed(CodedError),
}

impl Outcome {
    /// The name of the outcome, as in JSON.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Completed => "completed",
            Self::StayedAtSource(_) => "stayed-at-source",
            Self::Refused(_) => "refused",
            Self::SourceStuck(_) => "source-stuck",
            Self::NeverStarted(_) => "never-started",
            Self::Unconfirmed(_) => "unconfirmed",
        }
    }

    /// The errors that led to this outcome; none for [`Outcome::Completed`].
    pub fn errors(&self) -> &[CodedError] {
        match self {
            Self::Completed => &[],
            Self::Refused(reasons) => reasons,
            Self::StayedAtSource(error)
            | Self::SourceStuck(error)
            | Self::NeverStarted(error)
            | Self::Unconfirmed(error) => std::slice::from_ref(error),
        }
    }
}

impl Serialize for Outcome {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeStruct;
        let errors: Vec<String> = self.errors().iter().map(ToString::to_string).collect();
        let codes: Vec<u8> = self.errors().iter().map(CodedError::exit_code).collect();
        let mut fields = serializer.serialize_struct("Outcome", 3)?;
        fields.serialize_field("result", self.name())?;
        fields.serialize_field("codes", &codes)?;
        fields.serialize_field("errors", &errors)?;
        fields.end()
    }
}

/// A phase and its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct PhaseTime {
    /// The phase.
    pub phase: Phase,
    /// Start of the phase, since the migration began.
    #[serde(rename = "began_ms", serialize_with = "as_ms")]
    pub began: Duration,
}

/// Traffic to one address of the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct EndpointReport {
    /// The address.
    pub address: SocketAddr,
    /// Bytes of UDP payload, including TLS, QUIC and retransmissions.
    pub sent_bytes: u64,
}

/// The final report of a migration.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Receipt {
    /// The migration's id.
    pub migration: String,
    /// The guest's id.
    pub guest: String,
    /// The guest's name.
    pub name: String,
    /// The user or component that asked for the migration.
    pub asked_by: String,
    /// The reason that was given for it.
    pub why: String,
    /// The mode that was asked for: `pre-copy`, `post-copy`, `hybrid`, `local`.
    pub mode: &'static str,
    /// How the migration ended; `None` while it is under way.
    pub outcome: Option<Outcome>,
    /// Phases, in order.
    pub phases: Vec<PhaseTime>,
    /// Rounds, in order; beyond [`MAX_ROUND_REPORTS`] the earliest are dropped.
    pub rounds: Vec<RoundReport>,
    /// The number of rounds, with the last one, that of the switch, and with those that were dropped.
    pub rounds_total: u32,
    /// Guest memory, bytes.
    pub memory_bytes: u64,
    /// The memory that the target read from its disks instead of the link, in bytes.
    pub from_disk_bytes: u64,
    /// Whether the target had an earlier copy of the memory, so that only changes were sent.
    pub retained_memory: bool,
    /// The size of the local disks that were copied for the migration, in bytes.
    pub disk_bytes: u64,
    /// Bytes sent, by kind of page data.
    pub bytes: BytesByKind,
    /// Bytes sent, by address of the target. The address of the control connection is first.
    pub endpoints: Vec<EndpointReport>,
    /// The parts of the blackout; `None` until the source knows that the guest runs at the target.
    pub blackout: Option<Blackout>,
    /// Pages that were sent because the target requested them.
    pub requested_pages: u64,
    /// How often the link was redialled.
    pub recoveries: u32,
    /// The highest throttle, percent.
    pub throttle_max_percent: u8,
    /// Deviations from the options that did not make the migration fail.
    pub warnings: Vec<String>,
    /// From the start to the end of the migration.
    #[serde(rename = "total_ms", serialize_with = "as_ms")]
    pub total: Duration,
}

impl Receipt {
    /// Records that the guest's first frame left the target `after_resume` after the guest was
    /// resumed.
    pub fn note_first_frame(&mut self, after_resume: Duration) {
        if let Some(blackout) = &mut self.blackout {
            blackout.outside = Some(blackout.total.saturating_add(after_resume));
        }
    }
}

/// The most rounds that a receipt lists.
pub const MAX_ROUND_REPORTS: usize = 200;

fn as_ms<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64() * 1e3)
}

fn as_optional_ms<S: Serializer>(
    time: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    time.as_ref()
        .map(|time| time.as_secs_f64() * 1e3)
        .serialize(serializer)
}
