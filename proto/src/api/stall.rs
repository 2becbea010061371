//! VMs that cannot make progress.

use serde::{Deserialize, Serialize};

use super::Time;

/// Why a VM that should run makes no progress. It resumes by itself when the cause is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Stall {
    /// The cause.
    pub reason: StallReason,
    /// The details and the fix, for people.
    pub message: String,
    /// When its node reported it.
    pub since: Time,
}

/// The cause of a stall.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum StallReason {
    /// The pool of one of its disks is full.
    NoSpace,
    /// The source of its post-copy migration does not send the missing memory.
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
