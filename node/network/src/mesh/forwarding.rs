//! Who may send what to whom. This decides about each frame and does nothing itself.
//!
//! Between nodes go IP packets, each between a guest or node here and one there. Questions for hardware addresses are
//! answered here, since those of guests never change. Only the IPv6 addresses that tell of no guest, such as link-local
//! ones, are asked for at all nodes with guests. [`switching`](super::switching) adds what VMs without anti-spoofing need.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use etherparse::IpNumber;
use godwit_proto::id::NodeId;

use super::flow::Flow;
use super::frame::{self, Content, Frame, Mac, Packet, readdress};
use super::places::{Placed, Places};
use crate::nat::host_mac;

/// Where the kernel sends packets of connections that it does not know: to the nodes where they may have begun. The
/// address is one of the link alone (RFC 3927), which means nothing elsewhere.
pub(crate) const HOME: Ipv4Addr = Ipv4Addr::new(169, 254, 103, 103);

/// What becomes of a frame from this node's bridge.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outgoing {
    /// It is none of the mesh's business, or nobody may send it.
    Nothing,
    /// The frame goes back to the bridge.
    Answer(Vec<u8>),
    /// It goes to these nodes.
    Send(Vec<NodeId>),
    /// It goes to the node where the connection began. If that is unknown, all of these get it, and only that one knows
    /// the connection.
    SendHome(Flow, Vec<NodeId>),
    /// The guest with this card asks for an IPv6 router.
    Advertise(Mac),
}

/// A frame that another node may send here.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Incoming {
    /// The connection that began at that node, if that is shown by the frame.
    pub(crate) began_there: Option<Flow>,
    /// The card of the guest at that node that sent it.
    pub(crate) guest: Option<Mac>,
}

impl Places {
    /// Whether a frame is from or to a VM that the filters of `node` may misjudge.
    pub(crate) fn is_held(&self, node: NodeId, bytes: &[u8]) -> bool {
        !self.holds.changes.is_empty()
            && Frame::parse(bytes).is_some_and(|frame| {
                let by_mac = [frame.source, frame.destination].map(|mac| self.guest(mac));
                // A packet that a host routes has that host's MAC address.
                let by_ip = match frame.content {
                    Content::Packet(packet) => {
                        [packet.source, packet.destination].map(|ip| self.guest_of(ip))
                    }
                    _ => [None; 2],
                };
                by_mac
                    .into_iter()
                    .chain(by_ip)
                    .flatten()
                    .any(|vm| self.holds.blocks(node, vm.address))
            })
    }

    /// Whether the guest can have this address.
    pub(super) fn can_have(&self, guest: &Placed, address: IpAddr) -> bool {
        match (self.owner(address), address) {
            (Some(owner), _) => owner == guest.address,
            (None, IpAddr::V6(address)) => self.range.is_shared(address),
            (None, IpAddr::V4(_)) => false,
        }
    }

    fn may_send(&self, guest: &Placed, packet: &Packet) -> bool {
        let mut addresses = packet.claimed.iter().chain([&packet.source]);
        addresses.all(|address| self.can_have(guest, *address))
    }

    pub(super) fn gateway(&self) -> Mac {
        host_mac(self.range.gateway())
    }

    pub(super) fn node_with(&self, mac: Mac) -> Option<NodeId> {
        let mut nodes = self.nodes.iter();
        let found = nodes.find(|(_, address)| host_mac(**address) == mac);
        found.map(|(node, _)| *node)
    }

    /// Decides about a frame from the bridge. One that leaves gets the addresses with which it travels.
    pub(crate) fn outgoing(&self, bytes: &mut [u8]) -> Outgoing {
        let Some(frame) = Frame::parse(bytes) else {
            return Outgoing::Nothing;
        };
        let found = match frame.content {
            Content::Packet(packet) => self.send(&frame, packet, bytes),
            Content::Solicitation { sender, target } => self.answer(&frame, sender, target),
            Content::ArpReply(_) => None,
            Content::RouterSolicitation => {
                let is_here = self.has_here(frame.source);
                is_here.then_some(Outgoing::Advertise(frame.source))
            }
        };
        found
            .or_else(|| self.switch_out(&frame, bytes).map(Outgoing::Send))
            .unwrap_or(Outgoing::Nothing)
    }

    fn answer(&self, question: &Frame, sender: IpAddr, target: IpAddr) -> Option<Outgoing> {
        let Some(owner) = self.owner(target) else {
            return self.ask_guests(question, sender, target);
        };
        let mac = match self.guest_at(owner) {
            // One that changes over answers itself, or is silent for a moment.
            Some(guest) if guest.at.is_empty() || self.is_here(guest) => return None,
            // It asks whether its address is free, and this node has yet to hear that it is here.
            Some(guest) if guest.mac == question.source => return None,
            Some(guest) => guest.mac,
            None => {
                let node = self
                    .node_at(target)
                    .filter(|node| !self.here.contains(node))?;
                host_mac(*self.nodes.get(&node)?)
            }
        };
        frame::answer(question, sender, target, mac).map(Outgoing::Answer)
    }

    /// Passes on a question that only the guest with the address can answer.
    fn ask_guests(&self, question: &Frame, sender: IpAddr, target: IpAddr) -> Option<Outgoing> {
        let guest = self.guests.get(&question.source)?;
        let may = self.is_here(guest) && self.can_have(guest, sender);
        let is_shared = matches!(target, IpAddr::V6(target) if self.range.is_shared(target));
        (may && is_shared).then_some(())?;
        let nodes: BTreeSet<_> = match is_multicast6(question.destination) {
            true => self.guests.values().flat_map(|g| &g.at).copied().collect(),
            false => {
                let asked = self.guests.get(&question.destination)?;
                asked.at.iter().copied().collect()
            }
        };
        Some(Outgoing::Send(self.elsewhere(&Vec::from_iter(nodes))))
    }

    fn send(&self, frame: &Frame, packet: Packet, bytes: &mut [u8]) -> Option<Outgoing> {
        let is_host = frame.source == self.gateway();
        let source = match is_host {
            // Every node's gateway has the same hardware address, and tells it to its own guests alone.
            true if packet.claimed.is_some() => return None,
            true => host_mac(self.own_address()?),
            false => {
                let guest = self.guests.get(&frame.source)?;
                let may = self.is_here(guest) && self.may_send(guest, &packet);
                may.then_some(frame.source)?
            }
        };
        let outgoing = if frame.destination == host_mac(HOME) {
            let guest = self.guest_of(packet.source)?;
            let may = is_host && self.is_here(guest);
            may.then_some(())?;
            let homes = match guest.access.is_published_everywhere {
                true => self.elsewhere(&Vec::from_iter(self.nodes.keys().copied())),
                false => self.homes(guest),
            };
            match Flow::from(packet) {
                Some(flow) => Outgoing::SendHome(flow, homes),
                // A later fragment has no ports.
                None if guest.access.is_published_everywhere => Outgoing::Send(homes),
                None => return None,
            }
        } else if let Some(guest) = self.guests.get(&frame.destination) {
            Outgoing::Send(self.elsewhere(&guest.at))
        } else {
            let node = self.node_with(frame.destination)?;
            if !is_host && self.here.contains(&node) {
                // The VM has learned that address on another node. From a node, the firewall lets only replies pass.
                let mut returned = bytes.to_vec();
                readdress(&mut returned, self.gateway(), frame.destination);
                return Some(Outgoing::Answer(returned));
            }
            Outgoing::Send(self.elsewhere(&[node]))
        };
        readdress(bytes, frame.destination, source);
        Some(outgoing)
    }

    /// Decides about a frame that another node sent. One that may enter gets the addresses that it has here; `None` if it
    /// may not.
    pub(crate) fn incoming(&self, from: NodeId, bytes: &mut [u8]) -> Option<Incoming> {
        let frame = Frame::parse(bytes)?;
        self.receive(from, frame, bytes)
            .or_else(|| self.switch_in(from, &frame, bytes))
    }

    fn receive(&self, from: NodeId, frame: Frame, bytes: &mut [u8]) -> Option<Incoming> {
        let packet = match frame.content {
            Content::Packet(packet) => packet,
            Content::Solicitation {
                sender: sender @ IpAddr::V6(_),
                ..
            } => return self.asked(from, &frame, sender),
            Content::Solicitation { .. } | Content::ArpReply(_) | Content::RouterSolicitation => {
                return None;
            }
        };
        let host = host_mac(*self.nodes.get(&from)?);
        let is_host = frame.source == host;
        // The guest that sent it, even if its host has passed it on.
        let sender = match is_host {
            true if packet.claimed.is_some() => return None,
            true => self.guest_of(packet.source),
            false => Some(self.guests.get(&frame.source)?),
        };
        if let Some(guest) = sender {
            let may = is_or_was_at(guest, from) && self.may_send(guest, &packet);
            may.then_some(())?;
        }
        let sent_by_guest = sender.is_some();
        let guest = sender.filter(|guest| guest.at.contains(&from));
        let sender = guest.map(|guest| guest.mac);
        let mut began_there = None;
        if let Some(guest) = self.guests.get(&frame.destination) {
            let is_further = guest.access.is_unfiltered && !self.is_assigned(packet.destination);
            (self.is_here(guest) && (self.can_have(guest, packet.destination) || is_further))
                .then_some(())?;
            if is_host && self.node_at(packet.source) != Some(from) {
                // What belongs to the guest's connections by way of a node where it was.
                (guest.homes.contains(&from) || guest.access.is_published_everywhere)
                    .then_some(())?;
                let is_notice = matches!(packet.protocol, IpNumber::ICMP | IpNumber::IPV6_ICMP)
                    && self.is_gateway(packet.source);
                (is_notice || self.is_outside(packet.source)).then_some(())?;
                began_there = Flow::to(packet);
            }
            return Some(Incoming {
                began_there,
                guest: sender,
            });
        }
        if frame.destination == host_mac(HOME) {
            // A guest that was here goes on with what it began.
            let guest = self.guest_of(packet.source)?;
            let was_here = guest.access.is_published_everywhere
                || guest.homes.iter().any(|node| self.here.contains(node));
            let may = is_host
                && was_here
                && is_or_was_at(guest, from)
                && self.is_outside(packet.destination);
            may.then_some(())?;
        } else {
            // A guest answers this node. One that was here a moment ago still takes the gateway for this node, and its host
            // passes that on.
            let own = self.own_address()?;
            let is_for_own = self
                .node_at(packet.destination)
                .is_some_and(|node| self.here.contains(&node));
            // Some guests reply to the MAC address of the request, and not to their gateway.
            let is_published = self
                .guest_of(packet.source)
                .is_some_and(|guest| guest.access.is_published_everywhere);
            let is_reply = is_published && self.is_outside(packet.destination);
            let may =
                sent_by_guest && frame.destination == host_mac(own) && (is_for_own || is_reply);
            may.then_some(())?;
        }
        // The source tells this host's firewall that another node sent it.
        readdress(bytes, self.gateway(), host);
        Some(Incoming {
            began_there,
            guest: sender,
        })
    }

    /// Decides about a question that another node has passed on.
    fn asked(&self, from: NodeId, frame: &Frame, sender: IpAddr) -> Option<Incoming> {
        let guest = self.guests.get(&frame.source)?;
        let is_for_here = self.has_here(frame.destination) || is_multicast6(frame.destination);
        let may = is_or_was_at(guest, from) && self.can_have(guest, sender) && is_for_here;
        may.then(|| Incoming {
            began_there: None,
            guest: guest.at.contains(&from).then_some(guest.mac),
        })
    }
}

/// Whether a hardware address stands for a group of IPv6 addresses (RFC 2464, section 7).
fn is_multicast6(mac: Mac) -> bool {
    mac.starts_with(&[0x33, 0x33])
}

pub(super) fn is_or_was_at(guest: &Placed, node: NodeId) -> bool {
    guest.at.contains(&node) || guest.left == Some(node)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Ipv6Addr;

    use super::super::frame::tests::{about, ask, icmpv6, tcp};
    use super::*;
    use crate::addresses::{self, Range, address, first6, mac};

    pub(crate) const OUTSIDE: (Ipv4Addr, u16) = (Ipv4Addr::new(192, 0, 2, 7), 443);

    pub(crate) fn id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    pub(crate) fn guest(number: u16, at: u8, homes: &[u8]) -> Placed {
        Placed {
            mac: mac(number),
            address: address(Range::DEFAULT, mac(number)).unwrap(),
            at: vec![id(at)],
            next: None,
            homes: homes.iter().copied().map(id).collect(),
            is_next_standby: false,
            left: None,
            access: crate::mesh::Access::default(),
        }
    }

    /// What node `here` knows. Guest 5 was at node 1 and is at node 2, guest 6 is at node 1 and guest 7 at node 3.
    pub(crate) fn places(here: u8) -> Places {
        let nodes = addresses::nodes(Range::DEFAULT, [1, 2, 3].map(id), &BTreeSet::new());
        let guests = vec![guest(5, 2, &[1]), guest(6, 1, &[]), guest(7, 3, &[])];
        Places::new(Range::DEFAULT, [id(here)].into(), nodes, guests)
    }

    #[test]
    fn the_subnet_of_a_network_without_running_vms_is_still_outside() {
        let range: Range = "192.0.2.0/24".parse().unwrap();
        let separate = vec![crate::Segment {
            range,
            is_private: false,
            mtu: 1500,
            own_address: None,
        }];
        let networks = crate::mesh::Networks {
            separate,
            ..Default::default()
        };
        for at in [vec![], vec![id(1)]] {
            let is_stopped = at.is_empty();
            let vm = Placed {
                address: [192, 0, 2, 9].into(),
                at,
                ..guest(5, 1, &[])
            };
            let places = Places::new(Range::DEFAULT, [id(1)].into(), [].into(), vec![vm]);
            let places = places.with_networks(networks.clone());
            assert_eq!(places.is_outside(OUTSIDE.0.into()), is_stopped);
        }
    }

    pub(crate) fn host(number: u8) -> (Mac, Ipv4Addr) {
        let address = places(number).own_address().unwrap();
        (host_mac(address), address)
    }

    pub(crate) fn card(number: u16) -> (Mac, Ipv4Addr) {
        (mac(number), address(Range::DEFAULT, mac(number)).unwrap())
    }

    /// The IPv6 address in the place of an IPv4 address.
    pub(crate) fn ipv6(address: Ipv4Addr) -> Ipv6Addr {
        match address {
            _ if address == Range::DEFAULT.gateway() => Range::DEFAULT.gateway6(),
            Ipv4Addr::BROADCAST => Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1),
            _ if address == OUTSIDE.0 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7),
            _ => first6(address),
        }
    }

    /// A TCP packet by IPv4, and one by IPv6.
    pub(crate) fn both(
        cards: (Mac, Mac),
        from: (Ipv4Addr, u16),
        to: (Ipv4Addr, u16),
    ) -> [Vec<u8>; 2] {
        let packet = |source: IpAddr, target: IpAddr| tcp(cards, (source, from.1), (target, to.1));
        [
            packet(from.0.into(), to.0.into()),
            packet(ipv6(from.0).into(), ipv6(to.0).into()),
        ]
    }

    #[test]
    fn a_frame_goes_to_the_node_that_has_its_guest_and_to_no_other() {
        let here = places(1);
        let ((five, at5), (six, at6), (seven, at7)) = (card(5), card(6), card(7));
        let gateway = here.gateway();
        let (unknown, (two, at2)) = (mac(99), host(2));
        for (addresses, from, to, expected) in [
            ((five, six), at6, at5, Outgoing::Send(vec![id(2)])),
            ((seven, six), at6, at7, Outgoing::Send(vec![id(3)])),
            ((two, six), at6, at2, Outgoing::Send(vec![id(2)])),
            ((five, gateway), OUTSIDE.0, at5, Outgoing::Send(vec![id(2)])),
            // Not this node's guest, another's address, and what is no guest's.
            ((five, seven), at7, at5, Outgoing::Nothing),
            ((five, six), at7, at5, Outgoing::Nothing),
            ((gateway, six), at6, OUTSIDE.0, Outgoing::Nothing),
            ((unknown, six), at6, at5, Outgoing::Nothing),
            (
                ([0xff; 6], six),
                at6,
                Ipv4Addr::BROADCAST,
                Outgoing::Nothing,
            ),
            // Only the kernel says that a connection began elsewhere.
            ((host_mac(HOME), six), at6, OUTSIDE.0, Outgoing::Nothing),
        ] {
            for mut frame in both(addresses, (from, 1), (to, 2)) {
                assert_eq!(here.outgoing(&mut frame), expected, "{addresses:02x?}");
                let source = Frame::parse(&frame).unwrap().source;
                let leaves = expected != Outgoing::Nothing;
                assert!(!leaves || source != gateway, "all nodes have this one");
            }
        }
    }

    #[test]
    fn questions_are_answered_for_what_is_elsewhere() {
        let here = places(1);
        let ((five, at5), (six, at6)) = (card(5), card(6));
        for (asks, target, is_answered) in [
            (six, at5, true),
            (six, host(2).1, true),
            (six, host(1).1, false),
            (six, at6, false),
            (six, Range::DEFAULT.gateway(), false),
            (six, card(99).1, false),
            (five, at5, false),
        ] {
            let group = [0x33, 0x33, 0xff, 0, 0, 1];
            let addresses = (ipv6(at6), ipv6(target));
            for mut question in [
                ask(asks, at6.into(), target.into()),
                about((group, asks), addresses, true, addresses.1),
            ] {
                let outgoing = here.outgoing(&mut question);
                let found = matches!(outgoing, Outgoing::Answer(_));
                assert_eq!(found, is_answered, "{target}");
                assert!(found || outgoing == Outgoing::Nothing);
            }
        }
    }

    #[test]
    fn a_connection_goes_on_by_way_of_the_node_where_it_began() {
        let (old, new) = (places(1), places(2));
        let (five, at5) = card(5);
        assert_eq!(new.arrived(), [at5].into());
        assert!(old.arrived().is_empty() && old.has_use());
        let gateway = new.gateway();
        let begun = both((host_mac(HOME), gateway), (at5, 1000), OUTSIDE);
        let answers = both((five, gateway), OUTSIDE, (at5, 1000));
        for (mut frame, mut answer) in begun.into_iter().zip(answers) {
            let Outgoing::SendHome(flow, homes) = new.outgoing(&mut frame) else {
                panic!("it stays here");
            };
            assert_eq!(homes, [id(1)]);
            assert!(places(3).incoming(id(2), &mut frame.clone()).is_none());
            assert!(old.incoming(id(3), &mut frame.clone()).is_none());
            let incoming = old.incoming(id(2), &mut frame).unwrap();
            assert_eq!(incoming.guest, Some(five));
            assert_eq!(Frame::parse(&frame).unwrap().destination, gateway);

            assert_eq!(old.outgoing(&mut answer), Outgoing::Send(vec![id(2)]));
            assert!(new.incoming(id(3), &mut answer.clone()).is_none());
            let incoming = new.incoming(id(1), &mut answer).unwrap();
            assert_eq!(incoming.began_there, Some(flow));
        }
    }

    #[test]
    fn a_node_speaks_for_itself_and_its_guests_alone() {
        let here = places(1);
        let ((five, at5), (six, at6), (seven, at7)) = (card(5), card(6), card(7));
        let ((one, at1), (two, at2), (three, at3)) = (host(1), host(2), host(3));
        let gateway = Range::DEFAULT.gateway();
        for (from, addresses, source, target, may) in [
            (2, (six, five), at5, at6, true),
            (2, (six, two), at2, at6, true),
            (2, (one, five), at5, at1, true),
            (2, (one, two), at5, at1, true),
            // Another node's guest, another's address, another node.
            (3, (six, five), at5, at6, false),
            (3, (six, seven), at5, at6, false),
            (3, (six, three), at5, at6, false),
            (3, (six, two), at2, at6, false),
            (3, (six, three), at2, at6, false),
            // The guest was never there.
            (3, (six, three), OUTSIDE.0, at6, false),
            (3, (six, host_mac(gateway)), gateway, at6, false),
            (3, (six, three), gateway, at6, false),
            // To what is not here, or not for others.
            (3, (five, seven), at7, at5, false),
            (3, (six, seven), at7, at5, false),
            (3, (host_mac(gateway), seven), at7, gateway, false),
            (3, (one, seven), at7, gateway, false),
            (3, (one, three), at3, at1, false),
            (3, (one, three), at5, at1, false),
            (3, ([0xff; 6], seven), at7, Ipv4Addr::BROADCAST, false),
            (3, (host_mac(HOME), seven), at7, OUTSIDE.0, false),
            (9, (six, seven), at7, at6, false),
        ] {
            for mut frame in both(addresses, (source, 1), (target, 2)) {
                let found = here.incoming(id(from), &mut frame).is_some();
                assert_eq!(found, may, "{from} {addresses:02x?} {source} {target}");
            }
        }
        let mut question = ask(seven, at7.into(), at6.into());
        assert_eq!(here.incoming(id(3), &mut question), None);
    }

    #[test]
    fn guests_reach_each_other_by_ipv6_and_nobody_else() {
        let (here, there) = (places(1), places(2));
        let ((five, at5), (six, at6), (seven, at7)) = (card(5), card(6), card(7));
        let all = [0x33, 0x33, 0xff, 0, 0, 5];
        let common = Ipv6Addr::from_bits(Range::DEFAULT.block6().0.to_bits() | 0x1234);
        let local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 6);
        let router = addresses::link_local(here.gateway());
        let none = Ipv6Addr::UNSPECIFIED;
        let (own, own5, own7) = (ipv6(at6), ipv6(at5), ipv6(at7));
        for (cards, source, asks, target, expected) in [
            // What only the guest that has it can answer.
            ((all, six), common, true, common, vec![id(2), id(3)]),
            ((all, six), own, true, local, vec![id(2), id(3)]),
            ((all, six), none, true, local, vec![id(2), id(3)]),
            ((five, six), own, true, local, vec![id(2)]),
            // Answers, each about the address of its sender.
            ((five, six), local, false, local, vec![id(2)]),
            ((five, six), own, false, own, vec![id(2)]),
            ((five, six), local, false, own, vec![id(2)]),
            ((five, six), own, false, own7, vec![]),
            ((five, six), local, false, own5, vec![]),
            ((five, six), local, false, router, vec![]),
            ((five, six), router, false, local, vec![]),
            ((five, here.gateway()), router, false, router, vec![]),
            // Others' addresses, and those that nobody or everybody has.
            ((all, six), own7, true, local, vec![]),
            ((all, seven), own7, true, local, vec![]),
            ((all, here.gateway()), router, true, local, vec![]),
            ((all, six), own, true, router, vec![]),
            ((all, six), own, true, ipv6(OUTSIDE.0), vec![]),
            ((all, six), own, false, own, vec![]),
        ] {
            let mut frame = about(cards, (source, own5), asks, target);
            let outgoing = match here.outgoing(&mut frame) {
                Outgoing::Send(nodes) => nodes,
                _ => Vec::new(),
            };
            let case = format!("{cards:02x?} {source} {target}");
            assert_eq!(outgoing, expected, "{case}");
            let enters = there.incoming(id(1), &mut frame).is_some();
            // A question harms nobody, since its sender is who it says.
            let may_ask = asks && cards.1 == six && source != own7;
            assert_eq!(enters, may_ask || !expected.is_empty(), "{case}");
            let is_from_three = there.incoming(id(3), &mut frame).is_some();
            assert_eq!(is_from_three, cards.1 == seven, "whose guest it is");
        }
    }

    #[test]
    fn a_guest_hears_of_a_router_from_its_own_host() {
        let here = places(1);
        let ((five, _), (six, at6)) = (card(5), card(6));
        let message = |kind: u8, card| {
            let message = [kind, 0, 0, 0, 0, 0, 0, 0];
            icmpv6((five, card), ipv6(at6), ipv6(OUTSIDE.0), &message)
        };
        let outgoing = |kind, card| here.outgoing(&mut message(kind, card));
        assert_eq!(outgoing(133, six), Outgoing::Advertise(six));
        assert_eq!(outgoing(133, five), Outgoing::Nothing, "it is elsewhere");
        for kind in [133, 134, 137] {
            let mut frame = message(kind, six);
            assert_eq!(places(2).incoming(id(1), &mut frame), None, "{kind}");
        }
        assert_eq!(outgoing(134, six), Outgoing::Nothing);
    }

    #[test]
    fn a_guest_that_changes_over_is_at_both_ends() {
        let mut moving = guest(5, 1, &[1]);
        (moving.at, moving.next) = (vec![id(1), id(2)], Some(id(2)));
        let see = |here: u8| {
            let guests = vec![moving.clone(), guest(7, 3, &[])];
            Places::new(Range::DEFAULT, [id(here)].into(), places(1).nodes, guests)
        };
        let ((five, at5), (seven, at7)) = (card(5), card(7));
        let [mut frame, _] = both((five, seven), (at7, 1), (at5, 2));
        assert_eq!(
            see(3).outgoing(&mut frame),
            Outgoing::Send(vec![id(1), id(2)])
        );
        assert!(see(2).arrived().contains(&at5) && see(1).arrived().is_empty());
        assert!(see(1).incoming(id(3), &mut frame).is_some());
        assert!(see(2).incoming(id(3), &mut frame).is_some());
        assert_eq!(see(3).away().count(), 1);
    }
}
