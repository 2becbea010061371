//! Operations of all types.

use serde::{Deserialize, Serialize};

use super::Resource;

/// A long-running operation of any type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OperationRecord {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
}

impl Resource for OperationRecord {
    const COLLECTION: &str = "operation-records";
    const KIND: &str = "operation-record";
    const NOUN: &str = "operation";
}
