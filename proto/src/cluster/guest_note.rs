//! What a node reports about one of its VMs, besides its state.

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use crate::api::StallReason;
use crate::field::{self, Required};
use crate::id::Timestamp;
use crate::record;
use crate::record::Kind;

/// An addition to a [`GuestReport`](super::GuestReport).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestNote {
    /// The message of an event, for people.
    pub message: String,
    /// What the state records.
    #[rkyv(with = Required<{ field::name("note.fact") }, 4>)]
    pub fact: Option<GuestFact>,
}
record!(GuestNote, Kind::GuestNote, version = 1);

/// What has happened to a VM's process.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum GuestFact {
    /// It makes no progress. The text has details for people.
    Stalled(StallReason, String),
    /// It is no longer stalled.
    Resumed,
    /// It was forced off. The note raises no event, because its report does.
    ForcedOff(Forced),
    /// It has stopped because its rescue system reset the VM. Only a rescue boot, at feature level 5, causes this.
    Reset,
}

/// Why a VM was forced off.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forced {
    /// A user requested it.
    OnRequest,
    /// It did not shut down within this grace period.
    After(Duration),
}

impl Forced {
    /// The grace period that has expired, if that is the cause.
    #[must_use]
    pub const fn after(self) -> Option<Duration> {
        match self {
            Self::OnRequest => None,
            Self::After(grace) => Some(grace),
        }
    }
}

/// Why a VM that should run makes no progress.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestStall {
    /// The cause.
    pub reason: StallReason,
    /// Details and a suggested fix, for people.
    pub details: String,
    /// When its node reported it.
    pub since: Timestamp,
}
