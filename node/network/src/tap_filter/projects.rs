//! Isolation of projects on the NAT network.
//!
//! The last 16 bits of a MAC address identify a VM. A packet that a host routes has the host's MAC address instead, and
//! the same number in its IPv4 address or IPv6 prefix.

use std::collections::BTreeSet;
use std::net::IpAddr;

use etherparse::{EtherType, IpNumber};

use super::bpf::Condition::{self, All, Among, Any, Clear, Select};
use super::bpf::{self, Field, Instruction};
use super::numbers::Numbers;
use super::rules::{L3, RARP, at, implies, is, not};
use crate::Range;
use crate::nat::HOST;

/// The addresses of the NAT network that are not those of VMs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subnet {
    blocks: [(IpAddr, u8); 2],
    mask: u16,
    /// The bits of a MAC address's end that are the VM's number.
    mac_mask: u16,
    hosts: Numbers,
}

/// An end of a packet.
#[derive(Clone, Copy)]
pub(super) enum End {
    Source,
    Destination,
}

impl Subnet {
    /// `taken` are the numbers of VMs. A version without node addresses may have given a VM a number that is now for nodes.
    #[must_use]
    pub fn new(range: Range, taken: &BTreeSet<u16>) -> Self {
        let nodes = range.nodes().filter(|number| !taken.contains(number));
        let (block6, length6) = range.block6();
        Self {
            blocks: [
                (range.gateway().into(), range.prefix()),
                (block6.into(), length6),
            ],
            mask: !range.mask().to_bits() as u16,
            mac_mask: u16::MAX,
            // The gateway has number 0 in IPv6, and 1 in IPv4.
            hosts: Numbers::of(nodes.chain([0, 1])),
        }
    }

    /// The subnet of a separate network.
    #[must_use]
    pub fn separate(range: Range) -> Self {
        let subnet = Self::new(range, &BTreeSet::new());
        Self {
            mac_mask: subnet.mask,
            ..subnet
        }
    }

    /// The gateway or a node is at this end of the packet.
    pub(super) fn is_host(&self, end: End) -> Condition {
        let each = self
            .numbers(end)
            .map(|(case, field)| All(vec![case, Among(field, self.hosts.clone())]));
        All(vec![at(end.mac(), HOST), Any(each.into())])
    }

    /// For each IP version: whether the address is in the subnet, and its number there.
    fn numbers(&self, end: End) -> [(Condition, Field); 2] {
        self.blocks.map(|(address, length)| {
            let offset = end.ip(address) + if address.is_ipv4() { 2 } else { 6 };
            (end.is_in(address, length), Field::At(offset, self.mask))
        })
    }
}

impl End {
    pub(super) const fn mac(self) -> u32 {
        match self {
            Self::Source => 6,
            Self::Destination => 0,
        }
    }

    pub(super) const fn ip(self, version: IpAddr) -> u32 {
        L3 + match (version, self) {
            (IpAddr::V4(_), Self::Source) => 12,
            (IpAddr::V4(_), Self::Destination) => 16,
            (IpAddr::V6(_), Self::Source) => 8,
            (IpAddr::V6(_), Self::Destination) => 24,
        }
    }

    /// The IP address is in the block with this prefix.
    pub(super) fn is_in(self, address: IpAddr, length: u8) -> Condition {
        let (kind, bytes) = match address {
            IpAddr::V4(address) => (EtherType::IPV4, address.octets().to_vec()),
            IpAddr::V6(address) => (EtherType::IPV6, address.octets().to_vec()),
        };
        let (whole, rest) = bytes.split_at(bytes.len().min(usize::from(length / 16 * 2)));
        let mut parts = vec![is(kind), at(self.ip(address), whole)];
        if let ([high, low, ..], bits @ 1..) = (rest, length % 16) {
            let mask = u16::MAX << (16 - bits);
            let field = Field::At(self.ip(address) + whole.len() as u32, mask);
            parts.push(Among(
                field,
                Numbers::of([u16::from_be_bytes([*high, *low]) & mask]),
            ));
        }
        All(parts)
    }
}

/// The frame is for this NIC. A bridge floods those for addresses that it has not learned.
pub(super) fn is_for(mac: [u8; 6]) -> Condition {
    Any(vec![at(0, mac), is_multicast()])
}

/// The programs for frames to a VM of the project whose VMs have the numbers `members`.
pub(super) fn sources(
    mac: [u8; 6],
    subnet: &Subnet,
    members: &BTreeSet<u16>,
) -> Vec<Vec<Instruction>> {
    split(subnet, members, |allowed| {
        All(vec![
            is_for(mac),
            own_lease(mac),
            peer_among(End::Source, subnet, allowed),
        ])
    })
}

/// The programs for frames from such a VM. They protect the VMs of `default`, which do not check their sources.
pub(super) fn destinations(subnet: &Subnet, members: &BTreeSet<u16>) -> Vec<Vec<Instruction>> {
    let icmp = IpNumber::IPV6_ICMP.0;
    // Router solicitation, and neighbor solicitation and advertisement (RFC 4861).
    let discovery = All(vec![
        at(L3 + 6, [icmp]),
        Any([133, 135, 136].map(|kind| at(L3 + 40, [kind])).into()),
    ]);
    // Multicast listener reports follow a hop-by-hop header (RFC 2710, RFC 3810).
    let report = All(vec![
        at(L3 + 6, [0]),
        at(L3 + 40, [icmp, 0]),
        Any([131, 143].map(|kind| at(L3 + 48, [kind])).into()),
    ]);
    let broadcast = Any(vec![
        is(EtherType::ARP),
        is(RARP),
        is_udp_to(67),
        All(vec![is(EtherType::IPV6), Any(vec![discovery, report])]),
    ]);
    split(subnet, members, |allowed| {
        Any(vec![
            All(vec![is_multicast(), broadcast.clone()]),
            All(vec![
                not(is_multicast()),
                peer_among(End::Destination, subnet, allowed),
            ]),
        ])
    })
}

/// The peer has one of the numbers, or is outside the subnet.
fn peer_among(end: End, subnet: &Subnet, allowed: Numbers) -> Condition {
    let direct = (
        not(at(end.mac(), HOST)),
        Field::At(end.mac() + 4, subnet.mac_mask),
    );
    let cases = [direct].into_iter().chain(subnet.numbers(end)).collect();
    not(Select(
        cases,
        Box::new(not(Among(Field::Selected, allowed))),
    ))
}

/// One program, or one for each half of the numbers if that is too long. The second is installed first and removed last,
/// so that no number is ever unchecked.
fn split(
    subnet: &Subnet,
    members: &BTreeSet<u16>,
    condition: impl Fn(Numbers) -> Condition,
) -> Vec<Vec<Instruction>> {
    let allowed = subnet
        .hosts
        .with(members.iter().map(|number| (*number, *number)));
    let whole = bpf::compile(&condition(allowed.clone()));
    if whole.len() <= bpf::MAX_INSTRUCTIONS {
        return vec![whole];
    }
    [(0x8000, u16::MAX), (0, 0x7fff)]
        .map(|unchecked| bpf::compile(&condition(allowed.with([unchecked]))))
        .into()
}

/// A broadcast DHCP reply has the name of its VM. The offset is that of `chaddr` (RFC 2131).
pub(super) fn own_lease(mac: [u8; 6]) -> Condition {
    implies(All(vec![is_multicast(), is_udp_to(68)]), at(L3 + 56, mac))
}

pub(super) fn is_multicast() -> Condition {
    not(Clear(0, 0x0100))
}

pub(super) fn is_udp_to(port: u16) -> Condition {
    All(vec![
        is(EtherType::IPV4),
        at(L3, [0x45]),
        at(L3 + 9, [IpNumber::UDP.0]),
        Clear(L3 + 6, 0x1fff),
        at(L3 + 22, port.to_be_bytes()),
    ])
}
