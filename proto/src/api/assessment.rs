//! Results that the server words, so that all clients show the same.

use serde::{Deserialize, Serialize};

use super::{Counts, Time};

/// The result of a check, such as whether a VM is protected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Assessment {
    /// Whether the result is good.
    pub outcome: AssessmentOutcome,
    /// The result in one to three words, such as `sufficient`.
    pub headline: String,
    /// The reason, as a phrase.
    pub detail: String,
    /// If the outcome is `unknown`, when its inputs were last confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_since: Option<Time>,
}

/// Whether the result of a check is good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum AssessmentOutcome {
    /// The result is good.
    Ok,
    /// The result is bad.
    Warning,
    /// The responding node has no quorum, or a node is not responding.
    #[serde(other)]
    Unknown,
}

impl Assessment {
    /// A good result.
    #[must_use]
    pub fn ok(headline: &str, detail: &str) -> Self {
        Self {
            outcome: AssessmentOutcome::Ok,
            headline: headline.into(),
            detail: detail.into(),
            unconfirmed_since: None,
        }
    }

    /// A bad result.
    #[must_use]
    pub fn warning(headline: &str, detail: &str) -> Self {
        Self {
            outcome: AssessmentOutcome::Warning,
            ..Self::ok(headline, detail)
        }
    }

    /// No result, because its inputs were last confirmed at `since`.
    #[must_use]
    pub fn unknown(detail: &str, since: Time) -> Self {
        Self {
            outcome: AssessmentOutcome::Unknown,
            unconfirmed_since: Some(since),
            ..Self::ok("unknown", detail)
        }
    }
}

/// The counts of the cluster status, with the objects whose state is unconfirmed counted as `unknown`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Unconfirmed {
    /// The oldest of the last confirmations.
    pub since: Time,
    /// Why states are unconfirmed, as a phrase.
    pub reason: String,
    /// The number of nodes by state.
    pub nodes: Counts,
    /// The number of VMs by state.
    pub guests: Counts,
    /// The number of local volumes by the state of their replicas.
    pub volumes: Counts,
}
