//! Forwards by MAC address, as a switch does, for VMs without anti-spoofing: their other addresses, multicast, and the packets
//! that they route (NAT-02). Networks without such a VM pay nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use etherparse::IpNumber;
use godwit_proto::cluster::Network;
use godwit_proto::id::NodeId;

use super::forwarding::{Incoming, is_or_was_at};
use super::frame::{Content, Frame, Mac, readdress, replace_arp_sender};
use super::places::Places;
use crate::Range;
use crate::nat::{HOST, host_mac};

/// The ports of DHCP, which each host serves for its own VMs.
const DHCP: [u16; 4] = [67, 68, 546, 547];
/// The group of multicast listener reports (RFC 3810). No bridge reads them.
const LISTENER_REPORTS: Mac = [0x33, 0x33, 0, 0, 0, 0x16];

/// The nodes of each subnet that has a VM without anti-spoofing.
pub(super) type Members = BTreeMap<Range, Nodes>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Nodes {
    /// Those with any VM of the subnet.
    all: BTreeSet<NodeId>,
    /// Those with one without anti-spoofing.
    unfiltered: BTreeSet<NodeId>,
}

impl Places {
    pub(super) fn find_members(&self) -> Members {
        let mut members = Members::new();
        for vm in self.guests.values().filter(|vm| vm.access.is_unfiltered) {
            members
                .entry(self.range_of(vm.mac))
                .or_default()
                .unfiltered
                .extend(&vm.at);
        }
        for vm in self.guests.values() {
            if let Some(nodes) = members.get_mut(&self.range_of(vm.mac)) {
                nodes.all.extend(&vm.at);
            }
        }
        members
    }

    /// The nodes that get a frame from the bridge.
    pub(super) fn switch_out(&self, frame: &Frame, bytes: &mut [u8]) -> Option<Vec<NodeId>> {
        let nodes = match frame.content {
            // Every host has the gateway's addresses, so the reply must go to this one's own.
            Content::Solicitation {
                target: IpAddr::V4(target),
                ..
            } if frame.source == self.gateway() => {
                let (range, own) = self
                    .segment_at(target)
                    .map_or((self.range, self.own_address()), |one| {
                        (one.range, one.own_address)
                    });
                let nodes = self
                    .members
                    .get(&range)
                    .filter(|_| !self.is_assigned(target.into()))?;
                replace_arp_sender(bytes, host_mac(self.own_address()?), own?);
                Vec::from_iter(nodes.unfiltered.iter().copied())
            }
            _ => self.switch(frame, &self.here)?,
        };
        Some(self.elsewhere(&nodes)).filter(|nodes| !nodes.is_empty())
    }

    /// Decides about a frame that another node has switched.
    pub(super) fn switch_in(
        &self,
        from: NodeId,
        frame: &Frame,
        bytes: &mut [u8],
    ) -> Option<Incoming> {
        let host = host_mac(*self.nodes.get(&from)?);
        let is_allowed = match frame.content {
            Content::Solicitation {
                sender: sender @ IpAddr::V4(_),
                target,
            } if frame.source == host => {
                self.node_at(sender) == Some(from) && !self.is_assigned(target)
            }
            _ => self
                .switch(frame, &[from].into())?
                .iter()
                .any(|node| self.here.contains(node)),
        };
        is_allowed.then_some(())?;
        if self.node_with(frame.destination).is_some() {
            readdress(bytes, self.gateway(), host);
        }
        Some(Incoming {
            began_there: None,
            guest: self
                .guest(frame.source)
                .filter(|vm| vm.at.contains(&from))
                .map(|vm| vm.mac),
        })
    }

    /// The nodes for a frame that a VM on one of `origins` has sent; `None` if it may not leave them.
    fn switch(&self, frame: &Frame, origins: &BTreeSet<NodeId>) -> Option<Vec<NodeId>> {
        let range = self.range_of(frame.source);
        let (nodes, sender) = (self.members.get(&range)?, self.guest(frame.source));
        let is_unfiltered = sender.is_none_or(|vm| vm.access.is_unfiltered);
        let is_there = match sender {
            Some(vm) => origins.iter().any(|node| is_or_was_at(vm, *node)),
            // That of a nested VM, or of a virtual router.
            None => !frame.source.starts_with(&HOST) && !nodes.unfiltered.is_disjoint(origins),
        };
        let (source, claimed) = match frame.content {
            Content::Packet(packet)
                if packet.protocol == IpNumber::UDP
                    && packet.ports.is_some_and(|(_, port)| DHCP.contains(&port)) =>
            {
                return None;
            }
            Content::Packet(packet) => (packet.source, packet.claimed),
            Content::Solicitation { sender, target } if !self.is_assigned(target) => {
                (sender, Some(sender))
            }
            Content::ArpReply(sender) => (sender, Some(sender)),
            Content::Solicitation { .. } | Content::RouterSolicitation => return None,
        };
        let is_own = |address: IpAddr| {
            address.is_unspecified() || sender.is_some_and(|vm| self.can_have(vm, address))
        };
        let may_claim = |address| is_own(address) || is_unfiltered && !self.is_assigned(address);
        (is_there && (is_unfiltered || is_own(source)) && claimed.is_none_or(may_claim))
            .then_some(())?;

        let to = frame.destination;
        let found = if to[0] & 1 == 1 {
            // A VM with anti-spoofing reaches only the nodes on which a second address or a router can be.
            let reached = if is_unfiltered {
                &nodes.all
            } else {
                &nodes.unfiltered
            };
            (to != LISTENER_REPORTS).then_some(reached)?
        } else if to.starts_with(&HOST) {
            return self
                .node_with(to)
                .filter(|_| is_unfiltered)
                .map(|node| vec![node]);
        } else if self.range_of(to) != range {
            return None;
        } else if let Some(vm) = self.guest(to) {
            return (is_unfiltered || vm.access.is_unfiltered).then(|| vm.at.clone());
        } else {
            &nodes.unfiltered
        };
        Some(found.iter().copied().collect())
    }

    /// Whether a VM, a node or a gateway has this address.
    pub(super) fn is_assigned(&self, address: IpAddr) -> bool {
        self.guest_of(address).is_some()
            || self.node_at(address).is_some()
            || self.is_gateway(address)
    }

    /// The subnet in which this MAC address can be.
    fn range_of(&self, [one, two, address @ ..]: Mac) -> Range {
        let segment = self
            .segment_at(address.into())
            .filter(|_| [one, two] == Network::SEPARATE_MAC_PREFIX);
        segment.map_or(self.range, |segment| segment.range)
    }
}
