//! Networks.

use serde::{Deserialize, Serialize};

use super::{Named, Time};

/// `POST /v1/networks`: the network to create.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NewNetwork {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// The bridge name, which is the same on every node that has the network.
    pub bridge: String,
    /// The subnet of a NAT network (bridge `godwit0`), in CIDR notation. The default is that of the cluster's other NAT
    /// networks, or 10.86.0.0/16. Any other subnet needs feature level 3. One that differs from theirs makes
    /// the network separate, which needs level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// The VLAN of a bridged network, from 1 to 4094. Nodes add and remove its tag. Needs feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// Whether a NAT network is separate and has no route out. Without a subnet, it gets a free one. Needs feature level 5.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub private: bool,
    /// The MTU of a NAT network, from 1280 to 9216. The default is 1500. Needs feature level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
}

/// A [`NewNetwork`] with the fields of release 0.2.0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateNetwork {
    /// The name.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::NewName"))]
    pub name: String,
    /// The bridge name, which is the same on every node that has the network.
    pub bridge: String,
    /// The subnet of a NAT network (bridge `godwit0`), in CIDR notation. The default is that of the cluster's other NAT
    /// networks, or 10.86.0.0/16. Any other subnet needs feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// The VLAN of a bridged network, from 1 to 4094. Nodes add and remove its tag. Needs feature level 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
}

/// A network, backed by a bridge on the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Network {
    /// The ID.
    #[cfg_attr(feature = "schema", schemars(with = "super::schema::Id"))]
    pub id: String,
    /// The name.
    pub name: String,
    /// The revision at which the network last changed.
    pub revision: u64,
    /// When the network was created.
    pub created: Time,
    /// The bridge name, which is the same on every node that has the network.
    pub bridge: String,
    /// The subnet, if this is a NAT network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// The VLAN, if this is a bridged network that has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
    /// Whether this NAT network has a dedicated subnet, which the VMs of other networks cannot reach.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub separate: bool,
    /// Whether it also has no route out.
    #[serde(default, skip_serializing_if = "super::is_false")]
    pub private: bool,
    /// The MTU of a NAT network, if it is not 1500.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// The nodes that have the bridge.
    pub nodes: Vec<Named>,
}

/// `PUT /v1/networks/{network}`: replaces the bridge and the VLAN of a bridged network, or the MTU of a NAT network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ChangeNetwork {
    /// The bridge, which has this name on every node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bridge: Option<String>,
    /// The MTU, from 1280 to 9216. Running VMs get it at their next start.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// The VLAN, 1 to 4094. Without one, frames are not tagged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vlan: Option<u16>,
}
