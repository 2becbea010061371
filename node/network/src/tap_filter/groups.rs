//! Security groups: the frames that a VM accepts.
//!
//! One short program accepts what cannot open a connection, which is nearly all traffic. Only the rest meets the rules,
//! among which a program finds those for the source address by binary search.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use etherparse::{EtherType, IpNumber};
use godwit_proto::cluster::Traffic;

use super::bpf::Condition::{self, All, Among, Any, Clear, Lookup, Select};
use super::bpf::{self, ACCEPT, CONTINUE, Field, Instruction};
use super::numbers::Numbers;
use super::projects::{End, Subnet};
use super::rules::{L3, RARP, at, is, not};

/// Bounds the kernel memory of a tap.
pub(super) const MAX_PROGRAMS: usize = 128;
/// The instructions of the rules in one program. The kernel expands loads, and then limits the length of jumps.
const BUDGET: usize = 3000;
/// The most MAC addresses, and the most port ranges, in one condition.
const CHUNK: usize = 100;
/// The first port that Linux gives to clients.
const EPHEMERAL: u16 = 32768;
/// The ports of DHCP clients.
const DHCP: [u16; 2] = [68, 546];
/// The most client ports that one rule closes to replies. This is under 1% of those that Linux uses.
pub const MAX_SERVICE_PORTS: u16 = 256;
const SYN: u16 = 0x02;
const ACK: u16 = 0x10;

/// What each sender may send.
pub type Rules = BTreeMap<Source, BTreeSet<Traffic>>;

/// The senders that a rule allows.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Everyone.
    Any,
    /// The gateway and the nodes of the NAT network.
    Nodes(Subnet),
    /// A block of addresses, with the length of its prefix.
    Block(IpAddr, u8),
    /// The NICs with these MAC addresses, in ascending order.
    Nics(Arc<[[u8; 6]]>),
}

/// A condition on the selected port, and the senders for which it applies.
struct Rule<'a> {
    source: &'a Source,
    ports: Condition,
    /// One of the [`senders`] of `source`.
    sender: Condition,
}

/// A block of addresses, with the condition for packets from it.
struct Prefix {
    /// Starts at the highest bit.
    bits: u128,
    length: u8,
    condition: Condition,
}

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
fn client_ports(rules: &Rules) -> Numbers {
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

/// The program that accepts what needs no rule.
pub(super) fn replies(rules: &Rules) -> Vec<Instruction> {
    let opens = Among(Field::Selected, Numbers::of([SYN]));
    let tcp = select(IpNumber::TCP, 12, SYN | ACK, not(opens));
    let to_client = Among(Field::Selected, client_ports(rules));
    let types = |kinds: &[u16]| {
        Among(
            Field::Selected,
            Numbers::of(kinds.iter().map(|kind| kind << 8)),
        )
    };
    // A fragment at offset 1 could supply the flags of a TCP header (RFC 1858). Later ones are useless without the first.
    let later = |offset, mask, second| {
        Among(
            Field::At(offset, mask),
            Numbers::of_ranges([(second, mask)]),
        )
    };
    let ipv4 = Any(vec![
        later(L3 + 6, 0x1fff, 2),
        // Echo reply, destination unreachable, time exceeded and parameter problem.
        select(IpNumber::ICMP, 0, 0xff00, types(&[0, 3, 11, 12])),
        at(L3 + 9, [IpNumber::IGMP.0]),
    ]);
    let ipv6 = Any(vec![
        All(vec![
            at(L3 + 6, [IpNumber::IPV6_FRAGMENTATION_HEADER.0]),
            later(L3 + 42, 0xfff8, 2 << 3),
        ]),
        // Errors, echo reply and neighbor discovery.
        select(
            IpNumber::IPV6_ICMP,
            0,
            0xff00,
            types(&[1, 2, 3, 4, 129, 134, 135, 136]),
        ),
        // A multicast listener query, without which a switch stops forwarding neighbor discovery.
        All(vec![
            at(L3 + 6, [0]),
            at(L3 + 40, [IpNumber::IPV6_ICMP.0, 0]),
            at(L3 + 48, [130]),
        ]),
    ]);
    let any = Any(vec![
        tcp,
        select(IpNumber::UDP, 2, u16::MAX, to_client),
        All(vec![is(EtherType::IPV4), ipv4]),
        All(vec![is(EtherType::IPV6), ipv6]),
        is(EtherType::ARP),
        is(RARP),
    ]);
    bpf::compile_with(&any, ACCEPT, CONTINUE)
}

/// The programs that accept what `rules` allow. They are compiled on demand.
pub(super) fn programs(rules: &Rules) -> impl Iterator<Item = Vec<Instruction>> {
    let classes = [
        Traffic::Tcp(0, 0),
        Traffic::Udp(0, 0),
        Traffic::Icmp,
        Traffic::Any,
    ];
    classes.into_iter().flat_map(move |class| {
        let all = rules.iter().flat_map(move |(source, traffic)| {
            let ports = ports(class, traffic).into_iter();
            ports.flat_map(move |ports| {
                senders(source).into_iter().map(move |sender| Rule {
                    source,
                    ports: ports.clone(),
                    sender,
                })
            })
        });
        // A rule takes no more instructions in a search than in a program of its own.
        let mut sized = all
            .map(|rule| {
                let alone = All(vec![rule.ports.clone(), rule.sender.clone()]);
                (bpf::compile(&alone).len(), rule)
            })
            .peekable();
        std::iter::from_fn(move || {
            let (mut used, first) = sized.next()?;
            let mut batch = vec![first];
            while let Some((size, next)) = sized.next_if(|(size, _)| used + size <= BUDGET) {
                used += size;
                batch.push(next);
            }
            Some(bpf::compile_with(
                &of_class(class, any_of(batch)),
                ACCEPT,
                CONTINUE,
            ))
        })
    })
}

/// One of `rules` allows the packet.
fn any_of(rules: Vec<Rule<'_>>) -> Condition {
    let (mut ipv4, mut ipv6, mut parts) = (Vec::new(), Vec::new(), Vec::new());
    for rule in rules {
        match *rule.source {
            Source::Block(IpAddr::V4(address), length) => ipv4.push(Prefix {
                bits: u128::from(address.to_bits()) << 96,
                length: length.min(32),
                condition: rule.ports,
            }),
            Source::Block(IpAddr::V6(address), length) => ipv6.push(Prefix {
                bits: address.to_bits(),
                length: length.min(128),
                condition: rule.ports,
            }),
            _ => parts.push(All(vec![rule.ports, rule.sender])),
        }
    }
    for (kind, version, prefixes) in [
        (EtherType::IPV4, IpAddr::V4(Ipv4Addr::UNSPECIFIED), ipv4),
        (EtherType::IPV6, IpAddr::V6(Ipv6Addr::UNSPECIFIED), ipv6),
    ] {
        if !prefixes.is_empty() {
            let search = by_address(End::Source.ip(version), prefixes);
            parts.push(All(vec![is(kind), search]));
        }
    }
    Any(parts)
}

/// The address at `offset` has one of `prefixes`, whose condition holds.
///
/// Each word of the address is searched once for each mask, because only prefixes of one length cannot overlap.
fn by_address(offset: u32, prefixes: Vec<Prefix>) -> Condition {
    let mut parts = Vec::new();
    let mut by_mask: BTreeMap<u32, BTreeMap<u32, Vec<Prefix>>> = BTreeMap::new();
    for prefix in prefixes {
        if prefix.length == 0 {
            parts.push(prefix.condition);
            continue;
        }
        let mask = u32::MAX << 32_u8.saturating_sub(prefix.length);
        let key = (prefix.bits >> 96) as u32 & mask;
        let rest = Prefix {
            bits: prefix.bits << 32,
            length: prefix.length.saturating_sub(32),
            condition: prefix.condition,
        };
        let by_key = by_mask.entry(mask).or_default();
        by_key.entry(key).or_default().push(rest);
    }
    for (mask, by_key) in by_mask {
        let cases = by_key
            .into_iter()
            .map(|(key, rest)| (key, by_address(offset + 4, rest)));
        parts.push(Lookup(offset, mask, cases.collect()));
    }
    Any(parts)
}

/// The packet has the protocol of `class` and meets `inner`, for which its destination port is selected.
fn of_class(class: Traffic, inner: Condition) -> Condition {
    let protocol = match class {
        Traffic::Tcp(..) => return select(IpNumber::TCP, 2, u16::MAX, inner),
        Traffic::Udp(..) => return select(IpNumber::UDP, 2, u16::MAX, inner),
        Traffic::Icmp => {
            let headers = [IpNumber::ICMP, IpNumber::IPV6_ICMP]
                .into_iter()
                .flat_map(headers);
            headers.map(|(case, _)| case).collect()
        }
        Traffic::Any => vec![is(EtherType::IPV4), is(EtherType::IPV6)],
    };
    All(vec![Any(protocol), inner])
}

/// Conditions on the selected port, which together allow the part of `traffic` that has the protocol of `class`.
fn ports(class: Traffic, traffic: &BTreeSet<Traffic>) -> Vec<Condition> {
    if matches!(class, Traffic::Icmp | Traffic::Any) {
        return Vec::from_iter(traffic.contains(&class).then(|| All(Vec::new())));
    }
    let all = Numbers::of_ranges(traffic.iter().filter_map(|one| match (class, *one) {
        (Traffic::Tcp(..), Traffic::Tcp(first, last))
        | (Traffic::Udp(..), Traffic::Udp(first, last)) => Some((first, last)),
        _ => None,
    }));
    let chunks = all.ranges().chunks(CHUNK);
    chunks
        .map(|chunk| Among(Field::Selected, Numbers::of_ranges(chunk.iter().copied())))
        .collect()
}

/// Conditions that together allow `source`.
fn senders(source: &Source) -> Vec<Condition> {
    let among = |macs: &[[u8; 6]]| {
        let by_prefix = macs
            .chunk_by(|one, other| one[..4] == other[..4])
            .map(|macs| {
                let numbers = macs.iter().map(|mac| u16::from_be_bytes([mac[4], mac[5]]));
                All(vec![
                    at(6, &macs[0][..4]),
                    Among(Field::At(10, u16::MAX), Numbers::of(numbers)),
                ])
            });
        Any(by_prefix.collect())
    };
    match source {
        Source::Any => vec![All(Vec::new())],
        Source::Nodes(subnet) => vec![subnet.is_from_host()],
        Source::Block(address, length) => vec![End::Source.is_in(*address, *length)],
        Source::Nics(macs) => macs.chunks(CHUNK).map(among).collect(),
    }
}

/// The packet has a header of `protocol` and meets `inner`, for which a field of that header is selected.
fn select(protocol: IpNumber, offset: u32, mask: u16, inner: Condition) -> Condition {
    let cases = headers(protocol)
        .into_iter()
        .map(|(case, start)| (case, Field::At(start + offset, mask)));
    Select(cases.collect(), Box::new(inner))
}

/// The layouts in which a header of `protocol` is recognized, with its offset. A header behind IP options or other
/// extension headers is not, so only a rule for every protocol allows such a packet.
fn headers(protocol: IpNumber) -> Vec<(Condition, u32)> {
    let ipv4 = All(vec![
        is(EtherType::IPV4),
        at(L3 + 9, [protocol.0]),
        at(L3, [0x45]),
        Clear(L3 + 6, 0x1fff),
    ]);
    let ipv6 = |next: IpNumber| All(vec![is(EtherType::IPV6), at(L3 + 6, [next.0])]);
    let fragment = All(vec![
        ipv6(IpNumber::IPV6_FRAGMENTATION_HEADER),
        at(L3 + 40, [protocol.0]),
        Clear(L3 + 42, 0xfff8),
    ]);
    let mut layouts = Vec::new();
    if protocol != IpNumber::IPV6_ICMP {
        layouts.push((ipv4, L3 + 20));
    }
    if protocol != IpNumber::ICMP {
        layouts.extend([(ipv6(protocol), L3 + 40), (fragment, L3 + 48)]);
    }
    layouts
}
