//! An event that a node raises about one of its VMs.

use rkyv::{Archive, Deserialize, Serialize};

use crate::record;
use crate::record::Kind;

/// The message of an event that accompanies a [`GuestReport`](super::GuestReport).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct GuestNote {
    /// The message.
    pub message: String,
}
record!(GuestNote, Kind::GuestNote, version = 1);
