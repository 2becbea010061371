//! Dry runs.

use serde::{Deserialize, Serialize};

/// A private copy of the cluster's state on one node, on which requests can be tried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DryRun {
    /// Its ID.
    pub id: String,
}
