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

/// The cause of a stall.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StallReason {
    /// The pool that holds one of the VM's disks is full.
    NoSpace,
    /// The source of the VM's post-copy migration is not sending the missing memory.
    PostCopy,
}

impl StallReason {
    /// All reasons.
    pub const ALL: [Self; 2] = [Self::NoSpace, Self::PostCopy];

    /// The name in JSON and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "no-space",
            Self::PostCopy => "post-copy",
        }
    }
}
