//! What OpenTofu keeps for the provider beside a state or a plan. Users do not see it, and released states have none.

use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Private {
    /// The size that was last applied. After a refresh, only this tells an edit from drift.
    pub(crate) size: Option<u64>,
    /// The node that was last applied.
    pub(crate) node: Option<String>,
    /// See [`crate::restored::lineage`].
    pub(crate) lineage: Option<String>,
    /// The restored volume that existed when the user chose to import its original instead.
    pub(crate) declined: Option<String>,
    /// In a plan: why an update must fail. Planning a replacement clears it.
    pub(crate) refusal: Option<String>,
    /// In a plan: the ID of the object, for the second call that plans its replacement.
    pub(crate) updated: Option<String>,
    /// In a plan: whether the old object may outlive its destruction, because nothing needs its name.
    pub(crate) may_defer: bool,
}

impl Private {
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(crate) fn for_state(self) -> Self {
        Self {
            refusal: None,
            updated: None,
            may_defer: false,
            ..self
        }
    }
}
