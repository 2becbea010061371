//! Security groups: which connections VMs accept (`docs/spec/firewall.md`).

use std::net::IpAddr;

use rkyv::{Archive, Deserialize, Serialize};

use super::{FeatureLevel, Labels, Meta, Object, ObjectRef, limits};
use crate::id::{Revision, SecurityGroupId};
use crate::record::Kind;
use crate::{api, record};

/// Rules for the VMs of a project. A VM that any group selects accepts only what a rule of one of its groups allows.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SecurityGroup {
    /// Its ID.
    pub id: SecurityGroupId,
    /// Name and age. The name includes the project.
    pub meta: Meta,
    /// The labels that select VMs. Without any, the group applies to all VMs of its project.
    pub guests: Labels,
    /// What those VMs accept.
    pub rules: Vec<InboundRule>,
}
record!(SecurityGroup, Kind::SecurityGroup, version = 1);

impl Object for SecurityGroup {
    type Id = SecurityGroupId;
    type Document = api::SecurityGroup;
    const REFERENCE: fn(SecurityGroupId) -> ObjectRef = ObjectRef::SecurityGroup;
    const PLURAL: &str = "security groups";
    const IN_PROJECT: bool = true;
    const MAX: usize = limits::MAX_PROJECTS * limits::MAX_PROJECT_SECURITY_GROUPS;
    const REQUIRES: Option<(FeatureLevel, &str)> =
        Some((FeatureLevel::COMMITTED, "managing security groups"));

    fn id(&self) -> SecurityGroupId {
        self.id
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }
}

/// Traffic that a VM accepts or, despite the released name, may send.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct InboundRule {
    /// The protocol and the destination ports.
    pub traffic: Traffic,
    /// The other end: who may send it, or whom the VM may send it to.
    pub source: TrafficSource,
    /// Whether the VM sends it. A VM without any such rule may send everything.
    #[rkyv(with = crate::field::Required<{ crate::field::name("rule.outbound") }, 5>)]
    pub is_outbound: bool,
}

/// A protocol, with its first and last destination port.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Every IP protocol.
    Any,
    /// ICMP and ICMPv6.
    Icmp,
    /// TCP.
    Tcp(u16, u16),
    /// UDP.
    Udp(u16, u16),
}

/// The senders that a rule allows. No rule lets in a VM of another project.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum TrafficSource {
    /// Everyone.
    Any,
    /// A block of addresses, with the length of its prefix.
    Block(IpAddr, u8),
    /// The VMs of the group's project that have these labels.
    Guests(Labels),
    /// The nodes' addresses on the NAT network, from which `godwit vm ssh` and `godwit vm forward` connect.
    Nodes,
    /// Nobody. An outbound rule with this only denies what no other allows.
    Nobody,
}

/// Commands about security groups. They require feature level 3.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum SecurityGroupCommand {
    /// Create a group.
    Create {
        /// Its ID.
        id: SecurityGroupId,
        /// Its name, which includes the project.
        name: String,
        /// The labels that select VMs.
        guests: Labels,
        /// What those VMs accept.
        rules: Vec<InboundRule>,
    },
    /// Replace a group's selector, its rules, or both.
    Update {
        /// Its ID.
        id: SecurityGroupId,
        /// The new labels that select VMs.
        guests: Option<Labels>,
        /// The new rules.
        rules: Option<Vec<InboundRule>>,
        /// The revision that the author has read.
        expected: Option<Revision>,
    },
    /// Delete a group.
    Delete(SecurityGroupId),
    /// State that these VMs are meant to have no group. Requires feature level 4.
    ConfirmOpen(Vec<crate::id::GuestId>),
}
record!(
    SecurityGroupCommand,
    Kind::SecurityGroupCommand,
    version = 1
);
