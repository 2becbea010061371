//! The frames that a NIC with anti-spoofing may send.
//!
//! The kernel removes the outer VLAN tag before the filter runs, so the rules apply to tagged frames too.

use std::net::Ipv4Addr;

use etherparse::icmpv6::{
    TYPE_NEIGHBOR_ADVERTISEMENT, TYPE_REDIRECT_MESSAGE, TYPE_ROUTER_ADVERTISEMENT,
};
use etherparse::{EtherType, IpNumber};

use super::bpf::Condition::{self, All, Any, Clear};
use crate::addresses::{self, link_local, prefix6};
use crate::nat::HOST;

/// The offset of the header that follows the Ethernet header.
pub(super) const L3: u32 = 14;
/// The VMM announces a NIC with RARP after a migration.
pub(super) const RARP: EtherType = EtherType(0x8035);

pub(super) fn allowed(mac: [u8; 6], own: &[Ipv4Addr]) -> Condition {
    // RFC 826: the lengths of the addresses, then the sender's.
    let own_arp = All(vec![at(L3 + 4, [6, 4]), at(L3 + 8, mac)]);
    let content = match own {
        [] => implies(is(EtherType::ARP), own_arp),
        _ => {
            let own_or_probe = Any(vec![own_ipv4(L3 + 14, own), at(L3 + 14, [0; 4])]);
            Any(vec![
                All(vec![is(EtherType::IPV4), ipv4(own)]),
                All(vec![is(EtherType::IPV6), ipv6(mac, own)]),
                All(vec![is(EtherType::ARP), own_arp, own_or_probe]),
                is(RARP),
            ])
        }
    };
    All(vec![at(6, mac), content])
}

/// The offsets are those of RFC 791, section 3.1.
fn ipv4(own: &[Ipv4Addr]) -> Condition {
    let starts_udp = || All(vec![at(L3 + 9, [IpNumber::UDP.0]), Clear(L3 + 6, 0x1fff)]);
    let to_port = |port: u16| at(L3 + 22, port.to_be_bytes());
    let dhcp_request = All(vec![at(L3 + 12, [0; 4]), starts_udp(), to_port(67)]);
    // IP options would move the port.
    let no_dhcp_reply = All(vec![at(L3, [0x45]), not(to_port(68))]);
    All(vec![
        Any(vec![own_ipv4(L3 + 12, own), dhcp_request]),
        // The bridge has `route_localnet`, and the firewall rule that guards it is missing during a reload.
        not(at(L3 + 16, [127])),
        implies(starts_udp(), no_dhcp_reply),
    ])
}

/// The offsets are those of RFC 8200, section 3, and RFC 4861, section 4.4.
fn ipv6(mac: [u8; 6], own: &[Ipv4Addr]) -> Condition {
    let next_is = |protocol: IpNumber| at(L3 + 6, [protocol.0]);
    let type_is = |kind: u8| at(L3 + 40, [kind]);
    let own_icmp = All(vec![
        not(type_is(TYPE_ROUTER_ADVERTISEMENT)),
        not(type_is(TYPE_REDIRECT_MESSAGE)),
        implies(
            type_is(TYPE_NEIGHBOR_ADVERTISEMENT),
            own_ipv6(L3 + 48, mac, own),
        ),
    ]);
    All(vec![
        Any(vec![own_ipv6(L3 + 8, mac, own), at(L3 + 8, [0; 16])]),
        implies(next_is(IpNumber::IPV6_ICMP), own_icmp),
        not(may_hide_discovery()),
    ])
}

/// An extension header could hide neighbor discovery, which is valid only with this hop limit.
pub(super) fn may_hide_discovery() -> Condition {
    let extensions = [
        IpNumber::IPV6_HEADER_HOP_BY_HOP,
        IpNumber::IPV6_ROUTE_HEADER,
        IpNumber::IPV6_FRAGMENTATION_HEADER,
        IpNumber::AUTHENTICATION_HEADER,
        IpNumber::IPV6_DESTINATION_OPTIONS,
    ];
    let is_extended = Any(extensions.map(|protocol| at(L3 + 6, [protocol.0])).into());
    All(vec![at(L3 + 7, [255]), is_extended])
}

fn own_ipv4(offset: u32, own: &[Ipv4Addr]) -> Condition {
    let each = own.iter().map(|address| at(offset, address.octets()));
    Any(each.collect())
}

/// Guests choose their link-local addresses, so only those derived from the MAC address of a host or another VM are denied.
fn own_ipv6(offset: u32, mac: [u8; 6], own: &[Ipv4Addr]) -> Condition {
    let prefixes = own
        .iter()
        .map(|address| at(offset, &prefix6(*address).octets()[..8]));
    let local = link_local(mac).octets();
    let starts = [HOST[0], addresses::mac(0)[0]].map(|first| at(offset + 8, [first ^ 2]));
    let derived = All(vec![at(offset + 11, [0xff, 0xfe]), Any(starts.into())]);
    Any(vec![
        Any(prefixes.collect()),
        All(vec![
            at(offset, &local[..8]),
            implies(derived, at(offset + 8, &local[8..])),
        ]),
    ])
}

pub(super) fn is(kind: EtherType) -> Condition {
    at(12, kind.0.to_be_bytes())
}

pub(super) fn at(offset: u32, bytes: impl Into<Vec<u8>>) -> Condition {
    Condition::Bytes(offset, bytes.into())
}

pub(super) fn not(condition: Condition) -> Condition {
    Condition::Not(Box::new(condition))
}

pub(super) fn implies(premise: Condition, conclusion: Condition) -> Condition {
    Any(vec![not(premise), conclusion])
}
