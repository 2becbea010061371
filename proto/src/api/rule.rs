//! Placement rules.

use serde::{Deserialize, Serialize};

use super::{LabelMap, Time, label_map, labels};
use crate::cluster;

/// `POST /v1/rules`: the placement rule to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateRule {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// Labels that select the VMs the rule applies to.
    pub guests: LabelMap,
    /// The placement constraint.
    pub rule: RuleKind,
    /// Whether the rule is required or preferred.
    #[serde(default)]
    pub strength: Strength,
}

/// A placement rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rule {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the rule last changed.
    pub revision: u64,
    /// When the rule was created.
    pub created: Time,
    /// Labels that select the VMs the rule applies to.
    pub guests: LabelMap,
    /// The placement constraint.
    pub rule: RuleKind,
    /// Whether the rule is required or preferred.
    pub strength: Strength,
}

/// A placement constraint, for example `{"anti-affinity": {"scope": "node"}}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum RuleKind {
    /// The VMs run on nodes with the given labels.
    NodeAffinity {
        /// Labels that select the nodes.
        nodes: LabelMap,
    },
    /// The VMs run on the same node or in the same failure domain.
    Affinity {
        /// Whether the rule applies to nodes or to failure domains.
        scope: Scope,
    },
    /// No two of the VMs share a node or failure domain.
    AntiAffinity {
        /// Whether the rule applies to nodes or to failure domains.
        scope: Scope,
    },
}

/// The scope of an affinity or anti-affinity rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Scope {
    /// VMs are co-located if they are on the same node.
    Node,
    /// VMs are co-located if they are in the same failure domain.
    FailureDomain,
}

/// Whether a rule is required or preferred: `"required"` or `{"preferred": {"weight": 10}}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Strength {
    /// No VM is placed in violation of the rule.
    #[default]
    Required,
    /// Nodes that satisfy the rule are preferred.
    Preferred {
        /// The weight relative to other rules, 1 to 100.
        weight: u8,
    },
}

impl From<cluster::Scope> for Scope {
    fn from(scope: cluster::Scope) -> Self {
        match scope {
            cluster::Scope::Node => Self::Node,
            cluster::Scope::FailureDomain => Self::FailureDomain,
        }
    }
}

impl From<Scope> for cluster::Scope {
    fn from(scope: Scope) -> Self {
        match scope {
            Scope::Node => Self::Node,
            Scope::FailureDomain => Self::FailureDomain,
        }
    }
}

impl From<&cluster::RuleKind> for RuleKind {
    fn from(kind: &cluster::RuleKind) -> Self {
        match kind {
            cluster::RuleKind::NodeAffinity { nodes } => Self::NodeAffinity {
                nodes: label_map(nodes),
            },
            cluster::RuleKind::Affinity(scope) => Self::Affinity {
                scope: (*scope).into(),
            },
            cluster::RuleKind::AntiAffinity(scope) => Self::AntiAffinity {
                scope: (*scope).into(),
            },
        }
    }
}

impl From<&RuleKind> for cluster::RuleKind {
    fn from(kind: &RuleKind) -> Self {
        match kind {
            RuleKind::NodeAffinity { nodes } => Self::NodeAffinity {
                nodes: labels(nodes),
            },
            RuleKind::Affinity { scope } => Self::Affinity((*scope).into()),
            RuleKind::AntiAffinity { scope } => Self::AntiAffinity((*scope).into()),
        }
    }
}

impl From<cluster::Strength> for Strength {
    fn from(strength: cluster::Strength) -> Self {
        match strength {
            cluster::Strength::Required => Self::Required,
            cluster::Strength::Preferred { weight } => Self::Preferred { weight },
        }
    }
}

impl From<Strength> for cluster::Strength {
    fn from(strength: Strength) -> Self {
        match strength {
            Strength::Required => Self::Required,
            Strength::Preferred { weight } => Self::Preferred { weight },
        }
    }
}

impl From<&cluster::PlacementRule> for Rule {
    fn from(rule: &cluster::PlacementRule) -> Self {
        Self {
            id: rule.id.to_string(),
            name: rule.meta.name.clone(),
            revision: rule.meta.revision.get(),
            created: rule.meta.created.into(),
            guests: label_map(&rule.guests),
            rule: (&rule.kind).into(),
            strength: rule.strength.into(),
        }
    }
}
