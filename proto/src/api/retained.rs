//! Retained copies of volumes.

use serde::{Deserialize, Serialize};

use super::{Named, Resource, Time};

/// A copy of a volume that was replaced, and can be restored as a new volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RetainedCopy {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the copy last changed.
    pub revision: u64,
    /// When the copy was retained.
    pub created: Time,
    /// When the copy expires. It is deleted earlier if its pool needs the space. Absent for a disputed copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<Time>,
    /// The volume that the copy belonged to.
    pub volume: Named,
    /// The ID with which the name of the copy's file begins.
    pub file_id: String,
    /// The pool that contains the copy.
    pub pool: Named,
    /// The node that stores the copy, if its pool is local.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Named>,
    /// The size of the volume, in bytes.
    pub size_bytes: u64,
    /// Why the copy was replaced.
    pub reason: RetentionReason,
    /// The new volume, while the copy is being restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<Named>,
    /// Whether the copy is being deleted. A node has yet to remove its file.
    pub deleting: bool,
    /// Whether some of its data is damaged. A volume that is restored from it is marked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub damaged: bool,
}

keywords! {
    /// Why a copy of a volume was replaced.
    pub enum RetentionReason {
        /// The VM was rolled back to a snapshot, or restored in place from a backup.
        Rollback = "rollback",
        /// The replica was out of sync.
        Stale = "stale",
        /// The replica may have the only good version of some data, or another one was recovered in its place.
        Disputed = "disputed",
    }
}

/// `POST /v1/retained-copies/{retained-copy}/restore`: the volume to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RestoreRetainedCopy {
    /// The name of the new volume, in the copy's project.
    pub name: String,
}

impl Resource for RetainedCopy {
    const COLLECTION: &str = "retained-copies";
    const KIND: &str = "retained-copy";
    const NOUN: &str = "retained copy";
}
