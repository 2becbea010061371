//! Lists of objects, and the fields that accompany every document.

use serde::{Deserialize, Serialize};

use super::is_false;

/// One page of a list, ordered by ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "{T}Page")
)]
pub struct Page<T> {
    /// The revision at which the list was read.
    pub revision: u64,
    /// Whether the data may be stale (older than the request).
    #[serde(default, skip_serializing_if = "is_false")]
    pub stale: bool,
    /// The objects.
    pub items: Vec<T>,
    /// The value to pass as `after` to get the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<super::schema::Id>"))]
    pub next: Option<String>,
}

/// A single object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "{T}Read")
)]
pub struct Read<T> {
    /// The object.
    #[serde(flatten)]
    pub object: T,
    /// Whether the data may be stale (older than the request).
    #[serde(default, skip_serializing_if = "is_false")]
    pub stale: bool,
}

/// The response to a successful change. With status 200 or 201, it includes the object. With status 202, the responding
/// node has not applied the change yet. Deleted objects are not included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "schema",
    derive(schemars::JsonSchema),
    schemars(rename = "{T}Written")
)]
pub struct Written<T> {
    /// The revision that the change produced.
    pub revision: u64,
    /// The object ID.
    pub id: String,
    /// The object after the change.
    // No `default`: an absent `Option` is `None` anyway, and serde would require `T: Default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<T>,
    /// Warnings that the change may not work as intended, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
