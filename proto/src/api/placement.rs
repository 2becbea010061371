//! The placement of a guest, and the reasons for it.

use serde::{Deserialize, Serialize};

use super::{Named, Strategy};

/// A placement decision: the node chosen for a VM, and the evaluation of every node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Explanation {
    /// The VM name.
    pub guest: String,
    /// The strategy used to choose among the nodes that can host the VM.
    pub strategy: Strategy,
    /// The chosen node.
    pub chosen: Option<Named>,
    /// The evaluation of every node, ordered by ID.
    pub nodes: Vec<Verdict>,
    /// If no node can host the VM, the changes that would make it fit, smallest first.
    pub remedies: Vec<String>,
}

/// The scheduler's evaluation of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Verdict {
    /// The node ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The node name.
    pub name: String,
    /// The result.
    pub verdict: VerdictKind,
    /// The score, if the node can host the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub score: Option<Score>,
    /// The reasons the node was rejected, or how it differs from the chosen node.
    pub reasons: Vec<String>,
}

/// The result of evaluating a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VerdictKind {
    /// The node is the best candidate.
    Chosen,
    /// The node can host the VM, but another node is a better candidate.
    Fits,
    /// The node cannot host the VM.
    Rejected,
}

/// The placement score of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Score {
    /// Total weight of the preferred rules that the node would satisfy.
    pub preference: u32,
    /// The allocated share of the node's memory or CPU capacity, whichever is larger, in thousandths.
    pub load_permille: u32,
    /// The difference between the allocated memory and CPU shares with the VM on the node, in thousandths.
    pub skew_permille: u32,
}
