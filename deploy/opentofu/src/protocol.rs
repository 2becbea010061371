//! The parts of plugin protocol 6 that the provider uses. Fields that are not declared are skipped.

use std::collections::BTreeMap;

use prost::Message;

pub(crate) const SEVERITY_ERROR: i32 = 1;
pub(crate) const SEVERITY_WARNING: i32 = 2;
pub(crate) const NESTING_SINGLE: i32 = 1;
pub(crate) const NESTING_LIST: i32 = 2;

/// A configuration, a plan or a state.
#[derive(Message, PartialEq)]
pub(crate) struct Dynamic {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) msgpack: Vec<u8>,
}

#[derive(Message, PartialEq)]
pub(crate) struct Diagnostic {
    #[prost(int32, tag = "1")]
    pub(crate) severity: i32,
    #[prost(string, tag = "2")]
    pub(crate) summary: String,
    #[prost(string, tag = "3")]
    pub(crate) detail: String,
}

#[derive(Message, PartialEq)]
pub(crate) struct Schemas {
    #[prost(message, optional, tag = "1")]
    pub(crate) provider: Option<Schema>,
    #[prost(btree_map = "string, message", tag = "2")]
    pub(crate) resources: BTreeMap<String, Schema>,
    #[prost(message, optional, tag = "6")]
    pub(crate) capabilities: Option<Capabilities>,
}

#[derive(Message, PartialEq)]
pub(crate) struct Capabilities {
    #[prost(bool, tag = "1")]
    pub(crate) plan_destroy: bool,
}

#[derive(Message, PartialEq)]
pub(crate) struct Schema {
    #[prost(message, optional, tag = "2")]
    pub(crate) block: Option<Block>,
}

#[derive(Message, PartialEq)]
pub(crate) struct Block {
    #[prost(message, repeated, tag = "2")]
    pub(crate) attributes: Vec<Attribute>,
}

/// It has either a type, in JSON, or nested attributes.
#[derive(Message, PartialEq)]
pub(crate) struct Attribute {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) json_type: Vec<u8>,
    #[prost(bool, tag = "4")]
    pub(crate) required: bool,
    #[prost(bool, tag = "5")]
    pub(crate) optional: bool,
    #[prost(bool, tag = "6")]
    pub(crate) computed: bool,
    #[prost(bool, tag = "7")]
    pub(crate) sensitive: bool,
    #[prost(message, optional, tag = "10")]
    pub(crate) nested: Option<Nested>,
}

#[derive(Message, PartialEq)]
pub(crate) struct Nested {
    #[prost(message, repeated, tag = "1")]
    pub(crate) attributes: Vec<Attribute>,
    #[prost(int32, tag = "3")]
    pub(crate) nesting: i32,
}

#[derive(Message, PartialEq)]
pub(crate) struct ConfigureRequest {
    #[prost(message, optional, tag = "2")]
    pub(crate) config: Option<Dynamic>,
}

#[derive(Message, PartialEq)]
pub(crate) struct ConfigureResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) diagnostics: Vec<Diagnostic>,
}

#[derive(Message, PartialEq)]
pub(crate) struct UpgradeRequest {
    #[prost(string, tag = "1")]
    pub(crate) resource: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) stored: Option<StoredState>,
}

#[derive(Message, PartialEq)]
pub(crate) struct StoredState {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) json: Vec<u8>,
}

#[derive(Message, PartialEq)]
pub(crate) struct ReadRequest {
    #[prost(string, tag = "1")]
    pub(crate) resource: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) state: Option<Dynamic>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) private: Vec<u8>,
}

/// The response to an upgrade or a read.
#[derive(Message, PartialEq)]
pub(crate) struct StateResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) state: Option<Dynamic>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) diagnostics: Vec<Diagnostic>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) private: Vec<u8>,
}

/// A request to plan or to apply.
#[derive(Message, PartialEq)]
pub(crate) struct ChangeRequest {
    #[prost(string, tag = "1")]
    pub(crate) resource: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) prior: Option<Dynamic>,
    #[prost(message, optional, tag = "3")]
    pub(crate) planned: Option<Dynamic>,
    #[prost(message, optional, tag = "4")]
    pub(crate) config: Option<Dynamic>,
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) private: Vec<u8>,
}

#[derive(Message, PartialEq)]
pub(crate) struct AttributePath {
    #[prost(message, repeated, tag = "1")]
    pub(crate) steps: Vec<PathStep>,
}

#[derive(Message, PartialEq)]
pub(crate) struct PathStep {
    #[prost(string, tag = "1")]
    pub(crate) attribute: String,
}

#[derive(Message, PartialEq)]
pub(crate) struct PlanResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) planned: Option<Dynamic>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) diagnostics: Vec<Diagnostic>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) requires_replace: Vec<AttributePath>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) private: Vec<u8>,
}

#[derive(Message, PartialEq)]
pub(crate) struct ApplyResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) state: Option<Dynamic>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) diagnostics: Vec<Diagnostic>,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) private: Vec<u8>,
}

#[derive(Message, PartialEq)]
pub(crate) struct ImportRequest {
    #[prost(string, tag = "1")]
    pub(crate) resource: String,
    #[prost(string, tag = "2")]
    pub(crate) reference: String,
}

#[derive(Message, PartialEq)]
pub(crate) struct ImportResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) imported: Vec<Imported>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) diagnostics: Vec<Diagnostic>,
}

#[derive(Message, PartialEq)]
pub(crate) struct Imported {
    #[prost(string, tag = "1")]
    pub(crate) resource: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) state: Option<Dynamic>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) private: Vec<u8>,
}
