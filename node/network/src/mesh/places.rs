//! Where the guests and nodes of a network are.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr};

use godwit_proto::id::NodeId;

use super::Holds;
use super::frame::Mac;
use super::switching::Members;
use crate::addresses::Range;
use crate::lan::LanAddress;
use crate::{Config, Segment};
use godwit_proto::cluster::NatOptions;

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
    /// How others reach it.
    #[serde(default)]
    pub access: Access,
}

/// How others reach a NIC, besides at its own address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct Access {
    /// Whether its anti-spoofing is off, so that it can have other addresses and route.
    pub is_unfiltered: bool,
    /// Whether every node keeps the network up for it.
    pub needs_all_nodes: bool,
    /// Whether every node serves some of its ports, so that its connections may begin anywhere.
    pub is_published_everywhere: bool,
    /// Whether it has published ports on IPv6, whose clients it can answer only through a router.
    pub has_ipv6_ports: bool,
    /// Its LAN address.
    pub lan_address: Option<Ipv4Addr>,
}

/// What the NAT networks have besides the shared subnet.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Networks {
    /// The MTU of the shared networks, unless it is the default.
    pub mtu: Option<u16>,
    /// The separate networks.
    pub separate: Vec<Segment>,
    /// The addresses that nodes have on those.
    pub nodes: BTreeMap<Ipv4Addr, NodeId>,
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
    pub(super) networks: Networks,
    /// The separate subnets with running VMs. Another may be part of the hosts' LAN.
    used: Vec<Range>,
    pub(super) members: Members,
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
            networks: Networks::default(),
            used: Vec::new(),
            members: Members::default(),
            by_address: guests.iter().map(|g| (g.address, g.mac)).collect(),
            guests: guests.into_iter().map(|g| (g.mac, g)).collect(),
        }
        .with_networks(Networks::default())
    }

    /// The same places with these networks.
    #[must_use]
    pub fn with_networks(mut self, networks: Networks) -> Self {
        let is_used = |range: &Range| {
            self.guests()
                .any(|vm| !vm.at.is_empty() && range.contains(vm.address))
        };
        let ranges = networks.separate.iter().map(|one| one.range);
        self.used = ranges.filter(is_used).collect();
        self.networks = networks;
        self.members = self.find_members();
        self
    }

    /// The configuration of this host's bridge.
    #[must_use]
    pub fn config(&self, owner: impl Into<String>) -> Config {
        Config {
            range: self.range,
            mtu: self.networks.mtu.unwrap_or(NatOptions::DEFAULT_MTU),
            separate: self.networks.separate.clone(),
            own_address: self.own_address(),
            ..Config::new(owner)
        }
    }

    /// The MTU that the paths between nodes must carry.
    pub(crate) fn largest_mtu(&self) -> u16 {
        let separate = self.networks.separate.iter().map(|one| one.mtu);
        separate.chain(self.networks.mtu).max().unwrap_or(0)
    }

    /// The LAN addresses whose VMs are here, or about to come.
    #[must_use]
    pub fn lan_addresses(&self) -> Vec<LanAddress> {
        let near = self
            .guests
            .values()
            .filter(|vm| self.is_here(vm) || vm.next.is_some_and(|node| self.here.contains(&node)));
        let mut all = Vec::from_iter(near.filter_map(|vm| {
            Some(LanAddress {
                address: vm.access.lan_address?,
                guest: vm.address,
                mac: vm.mac,
                range: self
                    .segment_at(vm.address)
                    .map_or(self.range, |one| one.range),
                is_here: self.is_here(vm),
            })
        }));
        all.sort_by_key(|one| one.address);
        all
    }

    /// The nodes that have the network up for a VM.
    #[must_use]
    pub fn nodes_in_use(&self) -> BTreeSet<NodeId> {
        let guests = self.guests.values();
        if guests
            .clone()
            .any(|vm| vm.access.needs_all_nodes && !vm.at.is_empty())
        {
            return self.nodes.keys().copied().collect();
        }
        guests
            .flat_map(|vm| vm.at.iter().chain(&vm.next).chain(&vm.homes))
            .copied()
            .collect()
    }

    /// The separate network that has this address.
    pub(crate) fn segment_at(&self, address: Ipv4Addr) -> Option<Segment> {
        self.networks
            .separate
            .iter()
            .copied()
            .find(|one| one.range.contains(address))
    }

    fn ranges(&self) -> impl Iterator<Item = Range> {
        std::iter::once(self.range).chain(self.networks.separate.iter().map(|one| one.range))
    }

    /// As [`Range::owner`], for all networks.
    pub(super) fn owner(&self, address: IpAddr) -> Option<Ipv4Addr> {
        self.ranges().find_map(|range| range.owner(address))
    }

    /// As [`Range::is_outside`], for all networks that are in use.
    pub(super) fn is_outside(&self, address: IpAddr) -> bool {
        self.used
            .iter()
            .chain([&self.range])
            .all(|range| range.is_outside(address))
    }

    pub(super) fn is_gateway(&self, address: IpAddr) -> bool {
        self.ranges()
            .any(|range| range.owner(address) == Some(range.gateway()))
    }

    /// The node that has this address on any network.
    pub(super) fn node_at(&self, address: IpAddr) -> Option<NodeId> {
        let owner = self.owner(address)?;
        match self.range.contains(owner) {
            true => self
                .nodes
                .iter()
                .find(|(_, own)| **own == owner)
                .map(|(node, _)| *node),
            false => self.networks.nodes.get(&owner).copied(),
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
        !self.nodes_in_use().is_disjoint(&self.here)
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
        self.guest_at(self.owner(address)?)
    }
}
