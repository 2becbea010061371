//! Where the guests and nodes of a network are.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};

use godwit_proto::id::NodeId;

use super::Holds;
use super::frame::Mac;
use crate::addresses::Range;

/// A guest on the network.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Placed {
    /// The address of its card.
    pub mac: [u8; 6],
    /// Its IPv4 address, which tells its IPv6 addresses too.
    pub address: Ipv4Addr,
    /// The nodes where it may be running: two while it changes over, and none if it does not run.
    pub at: Vec<NodeId>,
    /// The node that it is about to move to, or that has its standby. It is prepared, but gets no frames.
    pub next: Option<NodeId>,
    /// Whether `next` has its standby.
    #[serde(default)]
    pub is_next_standby: bool,
    /// Where it was before, from the latest on, and where it moves from. Some of its connections may have begun there.
    pub homes: Vec<NodeId>,
    /// The one of `homes` that it left a moment ago. Frames from there may still be on their way.
    pub left: Option<NodeId>,
}

/// All guests and nodes of the network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Places {
    pub(super) range: Range,
    /// This node, and those whose daemons run on the same host and share its bridge.
    pub(super) here: BTreeSet<NodeId>,
    pub(super) nodes: BTreeMap<NodeId, Ipv4Addr>,
    pub(super) guests: HashMap<Mac, Placed>,
    by_address: HashMap<Ipv4Addr, Mac>,
    pub(crate) holds: Holds,
}

impl Places {
    /// `here` are this node and those that share its bridge. `nodes` are the addresses of all nodes within the range.
    #[must_use]
    pub fn new(
        range: Range,
        here: BTreeSet<NodeId>,
        nodes: BTreeMap<NodeId, Ipv4Addr>,
        guests: Vec<Placed>,
    ) -> Self {
        Self {
            range,
            here,
            nodes,
            holds: Holds::default(),
            by_address: guests.iter().map(|g| (g.address, g.mac)).collect(),
            guests: guests.into_iter().map(|g| (g.mac, g)).collect(),
        }
    }

    /// The same places with these holds.
    #[must_use]
    pub fn with_holds(self, holds: Holds) -> Self {
        Self { holds, ..self }
    }

    /// This host's own address within the range, beside that of the gateway.
    #[must_use]
    pub fn own_address(&self) -> Option<Ipv4Addr> {
        self.here
            .iter()
            .find_map(|node| self.nodes.get(node))
            .copied()
    }

    /// This node, and those on the same host. The bridge, with its port and the table, is theirs too.
    #[must_use]
    pub fn here(&self) -> &BTreeSet<NodeId> {
        &self.here
    }

    /// The guests that are here, or about to come, with connections that may have begun elsewhere.
    #[must_use]
    pub fn arrived(&self) -> BTreeSet<Ipv4Addr> {
        let guests = self.guests.values();
        let arrived = guests.filter(|guest| {
            let comes = guest.next.is_some_and(|node| self.here.contains(&node));
            (comes || self.is_here(guest)) && !self.homes(guest).is_empty()
        });
        arrived.map(|guest| guest.address).collect()
    }

    /// Whether this host's part of the network has a use: for a guest that is here or about to come, or for connections
    /// that began here.
    #[must_use]
    pub fn has_use(&self) -> bool {
        self.guests.values().any(|guest| {
            let mut nodes = guest.at.iter().chain(&guest.next).chain(&guest.homes);
            nodes.any(|node| self.here.contains(node))
        })
    }

    /// The guests that are certainly on other hosts.
    pub(crate) fn away(&self) -> impl Iterator<Item = Mac> {
        let away = self
            .guests
            .values()
            .filter(|guest| !guest.at.is_empty() && !self.is_here(guest));
        away.map(|guest| guest.mac)
    }

    /// The subnet of the network.
    #[must_use]
    pub fn range(&self) -> Range {
        self.range
    }

    /// The guests that may be running here.
    pub(crate) fn guests_here(&self) -> impl Iterator<Item = &Placed> {
        self.guests.values().filter(|guest| self.is_here(guest))
    }

    /// The guest with this card.
    pub(crate) fn guest(&self, mac: Mac) -> Option<&Placed> {
        self.guests.get(&mac)
    }

    /// Whether the guest with this card may be running here.
    pub(crate) fn has_here(&self, mac: Mac) -> bool {
        self.guests
            .get(&mac)
            .is_some_and(|guest| self.is_here(guest))
    }

    pub(super) fn is_here(&self, guest: &Placed) -> bool {
        guest.at.iter().any(|node| self.here.contains(node))
    }

    pub(super) fn elsewhere(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let nodes = nodes.iter().filter(|node| !self.here.contains(node));
        nodes.copied().collect()
    }

    pub(super) fn homes(&self, guest: &Placed) -> Vec<NodeId> {
        self.elsewhere(&guest.homes)
    }

    pub(super) fn guest_at(&self, address: Ipv4Addr) -> Option<&Placed> {
        self.guests.get(self.by_address.get(&address)?)
    }

    /// The guest that has this address and no other guest can have.
    pub(super) fn guest_of(&self, address: IpAddr) -> Option<&Placed> {
        self.guest_at(self.range.owner(address)?)
    }
}
