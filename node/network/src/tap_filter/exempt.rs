//! What a VM with security groups accepts and sends without a rule. For most VMs, that is nearly all inbound traffic.

use std::ops::RangeInclusive;

use etherparse::{EtherType, IpNumber};
use godwit_proto::cluster::Traffic;

use super::bpf::Condition::{self, All, Among, Any};
use super::bpf::{self, ACCEPT, CONTINUE, Field, Instruction};
use super::groups::{Rules, select};
use super::numbers::Numbers;
use super::rules::{L3, RARP, at, is, not};

/// The first port that Linux gives to clients.
const EPHEMERAL: u16 = 32768;
/// The ports of DHCP clients.
const DHCP: [u16; 2] = [68, 546];
/// The most client ports that one rule closes to replies. This is under 1% of those that Linux uses.
pub const MAX_SERVICE_PORTS: u16 = 256;
const SYN: u16 = 0x02;
const ACK: u16 = 0x10;

/// The client ports that a UDP rule for this range takes for a service, so that only rules admit traffic to them. A wide
/// range takes none, because the VM would lose the replies to its own requests, such as DNS.
#[must_use]
pub fn service_ports(first: u16, last: u16) -> Option<RangeInclusive<u16>> {
    let first = first.max(EPHEMERAL);
    (last.checked_sub(first)? < MAX_SERVICE_PORTS).then_some(first..=last)
}

/// Whether only rules admit traffic to the range of a UDP rule.
#[must_use]
pub fn is_enforced(first: u16, last: u16) -> bool {
    (last < EPHEMERAL || service_ports(first, last).is_some())
        && !DHCP.iter().any(|port| (first..=last).contains(port))
}

/// The UDP ports on which anything may be a reply.
pub(super) fn client_ports(rules: &Rules) -> Numbers {
    let services = rules
        .values()
        .flatten()
        .filter_map(|traffic| match *traffic {
            Traffic::Udp(first, last) => service_ports(first, last).map(RangeInclusive::into_inner),
            _ => None,
        });
    let services = Numbers::of_ranges(services.chain([(0, EPHEMERAL - 1)]));
    let starts = services
        .ranges()
        .iter()
        .filter_map(|(_, last)| last.checked_add(1));
    let ends = services.ranges().iter().skip(1).map(|(first, _)| first - 1);
    Numbers::of(DHCP).with(starts.zip(ends.chain([u16::MAX])))
}

/// The program for frames to the VM. Without outbound rules, anything may be a reply. `open` are UDP ports that need no flow.
pub(super) fn inbound(has_outbound_rules: bool, open: Option<Numbers>) -> Vec<Instruction> {
    let mut parts = Vec::new();
    if !has_outbound_rules {
        parts.extend([continues_tcp(), icmp(&[0], &[129])]);
    }
    parts.extend([
        udp_port(2, open.unwrap_or_else(|| Numbers::of(DHCP))),
        // Errors, and neighbor discovery.
        icmp(&[3, 11, 12], &[1, 2, 3, 4, 134, 135, 136]),
    ]);
    // A multicast listener query, without which a switch stops forwarding neighbor discovery.
    with_common(parts, &[130])
}

/// The program for frames from the VM.
pub(super) fn outbound() -> Vec<Instruction> {
    let dhcp = DHCP.into_iter().zip([67, 547]);
    let mut parts = Vec::from_iter(dhcp.map(|(from, to)| {
        All(vec![
            udp_port(2, Numbers::of([to])),
            udp_port(0, Numbers::of([from])),
        ])
    }));
    // Neighbor discovery, and multicast listener reports.
    parts.push(icmp(&[], &[133, 135, 136]));
    with_common(parts, &[131, 132, 143])
}

/// A TCP segment that cannot open a connection.
pub(super) fn continues_tcp() -> Condition {
    select(
        IpNumber::TCP,
        12,
        SYN | ACK,
        not(Among(Field::Selected, Numbers::of([SYN]))),
    )
}

/// An echo reply or an error.
pub(super) fn icmp_reply() -> Condition {
    icmp(&[0, 3, 11, 12], &[1, 2, 3, 4, 129])
}

/// A datagram with one of `ports` at this offset of its header.
pub(super) fn udp_port(offset: u32, ports: Numbers) -> Condition {
    select(
        IpNumber::UDP,
        offset,
        u16::MAX,
        Among(Field::Selected, ports),
    )
}

fn icmp(v4: &[u16], v6: &[u16]) -> Condition {
    let each = [(IpNumber::ICMP, v4), (IpNumber::IPV6_ICMP, v6)].map(|(protocol, types)| {
        select(
            protocol,
            0,
            0xff00,
            Among(
                Field::Selected,
                Numbers::of(types.iter().map(|kind| kind << 8)),
            ),
        )
    });
    Any(each.into())
}

/// `listener_types` are the allowed messages of multicast listener discovery.
fn with_common(mut parts: Vec<Condition>, listener_types: &[u8]) -> Vec<Instruction> {
    // A fragment at offset 1 could supply the flags of a TCP header (RFC 1858). Later ones are useless without the first.
    let later = |offset, mask, second| {
        Among(
            Field::At(offset, mask),
            Numbers::of_ranges([(second, mask)]),
        )
    };
    let ipv4 = Any(vec![
        later(L3 + 6, 0x1fff, 2),
        at(L3 + 9, [IpNumber::IGMP.0]),
    ]);
    let ipv6 = Any(vec![
        All(vec![
            at(L3 + 6, [IpNumber::IPV6_FRAGMENTATION_HEADER.0]),
            later(L3 + 42, 0xfff8, 2 << 3),
        ]),
        All(vec![
            at(L3 + 6, [0]),
            at(L3 + 40, [IpNumber::IPV6_ICMP.0, 0]),
            Any(listener_types
                .iter()
                .map(|kind| at(L3 + 48, [*kind]))
                .collect()),
        ]),
    ]);
    parts.extend([
        All(vec![is(EtherType::IPV4), ipv4]),
        All(vec![is(EtherType::IPV6), ipv6]),
        is(EtherType::ARP),
        is(RARP),
    ]);
    bpf::compile_with(&Any(parts), ACCEPT, CONTINUE)
}
