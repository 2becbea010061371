//! Requests to both ends of a [standby](crate::cluster::Standby), and their status.

use rkyv::{Archive, Deserialize, Serialize};

use super::AwaitRequest;
use crate::cluster::Standby;
use crate::codes::CodedError;
use crate::id::Epoch;

/// A request to a primary or a standby. All but the first can be repeated.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum StandbyRequest {
    /// Become this standby: `Awaiting`. The mandate has its epoch, and its session as the origin.
    Await(Standby, AwaitRequest),
    /// Begin to send checkpoints to this standby: `Ok`, immediately. A failure shows in the status.
    Protect(Standby),
    /// The standby with this epoch can never take over, so release all output, and free the dirty log: `Ok`, when that is done.
    Release(Epoch),
    /// The takeover is committed: `Ok`, immediately. The VM resumes, or the process fails.
    TakeOver,
    /// Wait up to 5 s until the status differs from this one: `Ok`.
    Wait(Option<StandbyStatus>),
    /// End the stream so that the standby takes over: `Ok`, immediately. The VM runs with its output held, until the process is
    /// destroyed or released. Released versions reject it.
    SwitchOver,
}

/// The status of a primary or a standby. A process has none after a release, or once it has resumed the VM.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StandbyStatus {
    /// The standby's epoch.
    pub epoch: Epoch,
    /// What this end does.
    pub phase: StandbyPhase,
}

/// What a primary or a standby does.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum StandbyPhase {
    /// The primary copies its memory.
    Seeding,
    /// The primary holds its output, and a checkpoint was acknowledged.
    Protected,
    /// The standby listens with this token, or receives.
    Following(String),
    /// The standby has lost its primary, and acknowledges nothing after this checkpoint.
    WantsTakeover(u64),
    /// This end has given up. There is no error if that was planned. A primary that was protected keeps holding its output.
    Ended(Option<CodedError>),
}

impl StandbyStatus {
    /// The ID under which a primary lists the following counters among those of its devices.
    pub const DEVICE: &str = "standby:";
    /// The acknowledged checkpoints.
    pub const CHECKPOINTS: &str = "checkpoints";
    /// The sum of their pauses.
    pub const PAUSE_NS: &str = "pause_ns";
    /// The bytes that were sent to the standby.
    pub const SENT_BYTES: &str = "sent_bytes";
    /// The checkpoints that have released output.
    pub const RELEASES: &str = "releases";
    /// The sum of the times for which the oldest output of each was held.
    pub const HELD_NS: &str = "held_ns";
}
