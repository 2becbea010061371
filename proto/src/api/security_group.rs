//! Security groups.

use serde::{Deserialize, Serialize};

use super::{CreateRequest, LabelMap, Resource, Time, label_map};
use crate::cluster;

/// `POST /v1/security-groups`: the security group to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateSecurityGroup {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewNameInProject"))]
    pub name: String,
    /// The group applies to the VMs of its project that have all of these labels. Without labels, it applies to all of them.
    #[serde(default)]
    pub guests: LabelMap,
    /// The traffic that is allowed. A rule is `PROTOCOL[:PORT[-PORT]][,from=SOURCE]`. The protocol is `tcp`,
    /// `udp`, `icmp` or `any`. The source is an address, a block such as `10.0.0.0/8`, labels of the project's VMs such as
    /// `role=web,env=prod`, `vms` for all of its VMs, `nodes`, or `any` (the default). With `to=` instead of `from=`, a rule
    /// allows outbound traffic, and the VM may then send only what such a rule allows; `any,to=none` allows nothing. That
    /// requires feature level 5.
    #[serde(default)]
    pub rules: Vec<String>,
}

/// `PUT /v1/security-groups/{security-group}`: the new content of a security group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetSecurityGroup {
    /// Replaces the labels that select VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guests: Option<LabelMap>,
    /// Replaces all rules. They have the same form as at creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<Vec<String>>,
    /// The group's revision when the client read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// A security group. A VM to which any group applies accepts only what a rule of one of its groups allows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SecurityGroup {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the group last changed.
    pub revision: u64,
    /// When the group was created.
    pub created: Time,
    /// The group applies to the VMs of its project that have all of these labels.
    pub guests: LabelMap,
    /// The traffic that is allowed, in canonical form, such as `tcp:22,from=10.0.0.0/8` or `tcp:443,to=any`.
    pub rules: Vec<String>,
}

impl Resource for SecurityGroup {
    const COLLECTION: &str = "security-groups";
    const KIND: &str = "security-group";
    const NOUN: &str = "security group";
}

impl CreateRequest for CreateSecurityGroup {
    type Resource = SecurityGroup;
}

impl From<&cluster::SecurityGroup> for SecurityGroup {
    fn from(group: &cluster::SecurityGroup) -> Self {
        Self {
            id: group.id.to_string(),
            name: group.meta.name.clone(),
            revision: group.meta.revision.get(),
            created: group.meta.created.into(),
            guests: label_map(&group.guests),
            rules: group.rules.iter().map(ToString::to_string).collect(),
        }
    }
}
