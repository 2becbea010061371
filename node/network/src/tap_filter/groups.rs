//! Security groups: the frames that rules allow.
//!
//! A program finds the rules for the peer's address by binary search.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use etherparse::{EtherType, IpNumber};
use godwit_proto::cluster::Traffic;

use super::bpf::Condition::{self, All, Among, Any, Clear, Lookup, Select};
use super::bpf::{self, ACCEPT, CONTINUE, Field, Instruction};
use super::exempt::{continues_tcp, icmp_reply};
use super::numbers::Numbers;
use super::projects::{End, Subnet};
use super::rules::{L3, at, is};

/// Bounds the kernel memory of a tap.
pub(super) const MAX_PROGRAMS: usize = 128;
/// The instructions of the rules in one program. The kernel expands loads, and then limits the length of jumps.
pub(super) const BUDGET: usize = 3000;
/// The most MAC addresses, and the most port ranges, in one condition.
const CHUNK: usize = 100;

/// What is allowed with each peer.
pub type Rules = BTreeMap<Source, BTreeSet<Traffic>>;

/// The peers of a rule.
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
    /// One of the [`peers`] of `source`.
    sender: Condition,
}

/// A block of addresses, with the condition for packets from it.
struct Prefix {
    /// Starts at the highest bit.
    bits: u128,
    length: u8,
    condition: Condition,
}

/// What a set of programs accepts.
#[derive(Clone, Debug)]
pub(super) enum Part {
    /// What the rules allow in their own direction.
    Requests,
    /// In the other direction: TCP segments that open no connection, and ICMP replies.
    Replies,
    /// In the other direction: datagrams, if they also meet this condition.
    Datagrams(Condition),
    /// The same, but only for rules that name UDP.
    NamedDatagrams,
}

/// The programs that accept a `part` of what `rules` allow, in frames that have the rules' peer at `end`. They are compiled on
/// demand.
pub(super) fn programs(
    rules: &Rules,
    end: End,
    part: Part,
) -> impl Iterator<Item = Vec<Instruction>> {
    let classes = [
        Traffic::Tcp(0, 0),
        Traffic::Udp(0, 0),
        Traffic::Icmp,
        Traffic::Any,
    ];
    let classes = classes
        .into_iter()
        .filter_map(move |class| Some((class, part.clone(), part.condition(class)?)));
    classes.flat_map(move |(class, part, condition)| {
        let all = rules.iter().flat_map(move |(source, traffic)| {
            let ports = ports(class, traffic).into_iter();
            ports.flat_map(move |ports| {
                peers(source, end).into_iter().map(move |sender| Rule {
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
        let budget = BUDGET.saturating_sub(bpf::compile(&condition).len());
        std::iter::from_fn(move || {
            let (mut used, first) = sized.next()?;
            let mut batch = vec![first];
            while let Some((size, next)) = sized.next_if(|(size, _)| used + size <= budget) {
                used += size;
                batch.push(next);
            }
            let port = if matches!(part, Part::Requests) { 2 } else { 0 };
            let allowed = All(vec![
                condition.clone(),
                of_class(class, port, any_of(batch, end)),
            ]);
            Some(bpf::compile_with(&allowed, ACCEPT, CONTINUE))
        })
    })
}

impl Part {
    /// What a frame must meet besides a rule of this class; `None` if such rules do not count.
    fn condition(&self, class: Traffic) -> Option<Condition> {
        Some(match (self, class) {
            (Self::Requests, _) | (Self::NamedDatagrams, Traffic::Udp(..)) => All(Vec::new()),
            (Self::Replies, Traffic::Tcp(..)) => continues_tcp(),
            (Self::Replies, Traffic::Icmp) => icmp_reply(),
            (Self::Replies, Traffic::Any) => Any(vec![continues_tcp(), icmp_reply()]),
            (Self::Datagrams(condition), Traffic::Udp(..) | Traffic::Any) => condition.clone(),
            _ => return None,
        })
    }
}

/// One of `rules` allows the packet.
fn any_of(rules: Vec<Rule<'_>>, end: End) -> Condition {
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
            let search = by_address(end.ip(version), prefixes);
            parts.push(All(vec![is(kind), search]));
        }
    }
    Any(parts)
}

/// The IPv4 address at `offset` is in one of `ranges`.
pub(super) fn in_ranges(offset: u32, ranges: &[crate::Range]) -> Condition {
    let prefixes = ranges.iter().map(|range| Prefix {
        bits: u128::from(range.gateway().to_bits()) << 96,
        length: range.prefix(),
        condition: All(Vec::new()),
    });
    by_address(offset, prefixes.collect())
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

/// The packet has the protocol of `class` and meets `inner`, for which the port at the offset `port` is selected.
fn of_class(class: Traffic, port: u32, inner: Condition) -> Condition {
    let protocol = match class {
        Traffic::Tcp(..) => return select(IpNumber::TCP, port, u16::MAX, inner),
        Traffic::Udp(..) => return select(IpNumber::UDP, port, u16::MAX, inner),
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

/// Conditions that together allow `source` at `end`.
fn peers(source: &Source, end: End) -> Vec<Condition> {
    let among = |macs: &[[u8; 6]]| {
        let by_prefix = macs
            .chunk_by(|one, other| one[..4] == other[..4])
            .map(|macs| {
                let numbers = macs.iter().map(|mac| u16::from_be_bytes([mac[4], mac[5]]));
                All(vec![
                    at(end.mac(), &macs[0][..4]),
                    Among(Field::At(end.mac() + 4, u16::MAX), Numbers::of(numbers)),
                ])
            });
        Any(by_prefix.collect())
    };
    match source {
        Source::Any => vec![All(Vec::new())],
        Source::Nodes(subnet) => vec![subnet.is_host(end)],
        Source::Block(address, length) => vec![end.is_in(*address, *length)],
        Source::Nics(macs) => macs.chunks(CHUNK).map(among).collect(),
    }
}

/// The packet has a header of `protocol` and meets `inner`, for which a field of that header is selected.
pub(super) fn select(protocol: IpNumber, offset: u32, mask: u16, inner: Condition) -> Condition {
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
