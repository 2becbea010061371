//! VMs that cannot make progress.

use serde::{Deserialize, Serialize};

use super::Time;

/// The reason a VM that should be running is stalled. The VM resumes automatically when the cause is resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Stall {
    /// The cause.
    pub reason: StallReason,
    /// Human-readable details and a suggested fix.
    pub message: String,
    /// When the VM's node reported the stall.
    pub since: Time,
}

impl From<&crate::cluster::GuestStall> for Stall {
    fn from(stall: &crate::cluster::GuestStall) -> Self {
        Self {
            reason: stall.reason,
            message: stall.details.clone(),
            since: stall.since.into(),
        }
    }
}

keywords! {
    /// The cause of a stall.
    pub enum StallReason {
        /// The pool that holds one of the VM's disks is full.
        NoSpace = "no-space",
        /// The source of the VM's post-copy migration is not sending the missing memory.
        PostCopy = "post-copy",
    }
}

impl StallReason {
    /// All reasons.
    pub const ALL: [Self; 2] = [Self::NoSpace, Self::PostCopy];
}
