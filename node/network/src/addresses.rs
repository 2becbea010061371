//! The addresses of guests, computed from those of their network cards.
//!
//! The low 16 bits of a card's address are the guest's number in the range. So every node knows every guest's address,
//! and the cluster's state needs no field for it. By IPv6 a guest has 2^64 addresses of its own and chooses among them:
//! one may be computed from its card, others change every day. The first half of each tells whose it is.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use godwit_proto::cluster::{NatScope, Network};
use godwit_proto::id::NodeId;

use crate::nat::host_mac;

/// What the cards' addresses begin with: one device, administered locally (IEEE 802, section 8.2).
const CARD: [u8; 4] = [0x52, 0x54, 0x67, 0x77];
/// The number of the gateway.
const GATEWAY: u32 = 1;
/// Nodes have one in this many numbers.
const OF_NODES: u16 = 16;
/// What the IPv6 addresses of networks begin with.
pub(crate) const ULA: [u16; 2] = [0xfd67, 0x6f64];
/// The longest prefix, which leaves addresses for five guests, and the shortest.
const PREFIXES: RangeInclusive<u8> = 8..=29;

/// The IPv4 addresses of a network, such as `10.86.0.0/16`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Range {
    network: Ipv4Addr,
    prefix: u8,
}

/// The text is no range that guests can use.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid subnet {text:?}; use CIDR notation, such as 10.86.0.0/16, with a prefix length of {} to {}",
    PREFIXES.start(),
    PREFIXES.end()
)]
pub struct RangeError {
    /// The text.
    pub text: String,
}

impl Range {
    /// The range of networks that name no other.
    pub const DEFAULT: Self = Self {
        network: Ipv4Addr::new(10, 86, 0, 0),
        prefix: 16,
    };

    /// The ranges that a new cluster tries in turn, for hosts that have a route to all of 10.0.0.0/8, for example.
    pub(crate) const CANDIDATES: [Self; 3] = [
        Self::DEFAULT,
        Self {
            network: Ipv4Addr::new(172, 29, 0, 0),
            prefix: 16,
        },
        Self {
            network: Ipv4Addr::new(192, 168, 224, 0),
            prefix: 20,
        },
    ];

    /// The range of the shared NAT networks among `networks`, which all have the same.
    #[must_use]
    pub fn of<'a>(networks: impl IntoIterator<Item = &'a Network>) -> Self {
        let nat = networks
            .into_iter()
            .find(|network| network.nat_scope() == Some(NatScope::Shared));
        Self::from_stored(nat.and_then(|network| network.subnet.as_deref()))
    }

    /// The range of a NAT network.
    #[must_use]
    pub fn of_network(network: &Network) -> Self {
        Self::from_stored(network.subnet.as_deref())
    }

    /// The MAC address of the VM with this number, if this is the range of a separate network.
    #[must_use]
    pub fn separate_mac(self, number: u16) -> [u8; 6] {
        let ([one, two], [a, b, c, d]) = (
            Network::SEPARATE_MAC_PREFIX,
            self.host(number.into()).octets(),
        );
        [one, two, a, b, c, d]
    }

    /// The range for a value of [`Network::subnet`].
    #[must_use]
    pub fn from_stored(subnet: Option<&str>) -> Self {
        let parsed = subnet.and_then(|subnet| subnet.parse().ok());
        parsed.unwrap_or_default()
    }

    /// The value of [`Network::subnet`]. The default range is left out, so that released versions can read the network.
    #[must_use]
    pub fn to_stored(self) -> Option<String> {
        (self != Self::DEFAULT).then(|| self.to_string())
    }

    /// The host's address in the network, which is also the guests' DNS server.
    #[must_use]
    pub fn gateway(self) -> Ipv4Addr {
        self.host(GATEWAY)
    }

    /// The IPv6 addresses that go with the range, unique local ones (RFC 4193), and the length of their prefix.
    ///
    /// They are computed from the range, so that two networks on one host differ in both.
    #[must_use]
    pub fn block6(self) -> (Ipv6Addr, u8) {
        (prefix6(self.network), 32 + self.prefix)
    }

    /// The host's IPv6 address in the network.
    #[must_use]
    pub fn gateway6(self) -> Ipv6Addr {
        first6(self.network)
    }

    /// The guest, the node or the gateway with this address, by its IPv4 address; `None` if the address tells of none.
    #[must_use]
    pub fn owner(self, address: IpAddr) -> Option<Ipv4Addr> {
        let owner = match address {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) if address == self.gateway6() => self.gateway(),
            IpAddr::V6(address) if address == link_local(host_mac(self.gateway())) => {
                self.gateway()
            }
            IpAddr::V6(address) => {
                let [a, b, c, d, ..] = address.segments();
                let owner = Ipv4Addr::from_bits(u32::from(c) << 16 | u32::from(d));
                // Guests have the addresses with no number from nodes of older builds, whose guests share them.
                ([a, b] == ULA && owner != self.network).then_some(owner)?
            }
        };
        self.contains(owner).then_some(owner)
    }

    /// Whether any guest can have this IPv6 address, which tells of no owner. With the unspecified one a guest asks
    /// whether another address is free.
    pub(crate) fn is_shared(self, address: Ipv6Addr) -> bool {
        let is_common = address.segments()[..4] == self.gateway6().segments()[..4];
        let may = address.is_unspecified() || address.is_unicast_link_local() || is_common;
        may && self.owner(address.into()).is_none()
    }

    /// Whether an address of either family is in the range.
    pub(crate) fn has(self, address: IpAddr) -> bool {
        let (block, prefix) = self.block6();
        [(self.network.into(), self.prefix), (block.into(), prefix)]
            .into_iter()
            .any(|block| overlap((address, 128), block))
    }

    /// Whether an address is none of this network, and means something beyond it.
    pub(crate) fn is_outside(self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => !self.contains(address),
            IpAddr::V6(address) => {
                let (block, prefix) = self.block6();
                let means_little = address.is_unspecified()
                    || address.is_unicast_link_local()
                    || address.is_multicast()
                    || address.is_loopback();
                !means_little && !overlap((address.into(), 128), (block.into(), prefix))
            }
        }
    }

    /// The mask that tells the network's part of an address.
    #[must_use]
    pub fn mask(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(!self.host_bits())
    }

    /// The number of bits of the network's part.
    #[must_use]
    pub fn prefix(self) -> u8 {
        self.prefix
    }

    /// Whether the address is in the range.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        address.to_bits() & !self.host_bits() == self.network.to_bits()
    }

    /// The number of a guest with this address; `None` if new guests cannot get the address.
    #[must_use]
    pub fn guest_number(self, address: Ipv4Addr) -> Option<u16> {
        let number = u16::try_from(address.to_bits() ^ self.network.to_bits()).ok();
        number.filter(|number| self.guests().contains(number))
    }

    /// The first and the last address that new guests can get.
    #[must_use]
    pub fn guest_addresses(self) -> [Ipv4Addr; 2] {
        let (first, last) = self.guests().into_inner();
        [first, last].map(|number| self.host(number.into()))
    }

    /// The numbers that new guests can get.
    #[must_use]
    pub fn guests(self) -> RangeInclusive<u16> {
        GATEWAY as u16 + 1..=self.last() - self.last() / OF_NODES
    }

    /// The numbers of nodes: the last sixteenth, if there are as many. VMs created by a version without node addresses
    /// can have them too.
    #[must_use]
    pub fn nodes(self) -> RangeInclusive<u16> {
        *self.guests().end() + 1..=self.last()
    }

    fn last(self) -> u16 {
        // The prefix leaves at least 3 bits.
        (self.host_bits() - 1).min(u32::from(u16::MAX) - 1) as u16
    }

    fn host_bits(self) -> u32 {
        u32::MAX >> self.prefix
    }

    fn host(self, number: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.network.to_bits() | number)
    }
}

impl Default for Range {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix)
    }
}

impl FromStr for Range {
    type Err = RangeError;

    fn from_str(text: &str) -> Result<Self, RangeError> {
        let parsed = text.split_once('/').and_then(|(network, prefix)| {
            let network: Ipv4Addr = network.parse().ok()?;
            let prefix = prefix.parse().ok().filter(|p| PREFIXES.contains(p))?;
            let range = Self { network, prefix };
            let is_usable = !network.is_loopback()
                && !network.is_multicast()
                && !network.is_link_local()
                && !network.is_unspecified()
                && range.contains(network);
            is_usable.then_some(range)
        });
        parsed.ok_or_else(|| RangeError { text: text.into() })
    }
}

/// The address of the guest whose card has the address `mac`; `None` if the card's number is no guest's in this range.
#[must_use]
pub fn address(range: Range, mac: [u8; 6]) -> Option<Ipv4Addr> {
    let [one, two, whole @ ..] = mac;
    if [one, two] == Network::SEPARATE_MAC_PREFIX && range.contains(whole.into()) {
        return Some(whole.into());
    }
    let number = u16::from_be_bytes([mac[4], mac[5]]);
    let is_guest = (*range.guests().start()..=range.last()).contains(&number);
    is_guest.then(|| range.host(u32::from(number)))
}

/// The addresses of the nodes within the range, by which guests answer them wherever they are.
///
/// `nodes` begins with the oldest, so that one that joins changes no other's address. `taken` are the numbers that guests
/// have: guests keep their addresses. A node that finds no free number has none.
#[must_use]
pub fn nodes(
    range: Range,
    nodes: impl IntoIterator<Item = NodeId>,
    taken: &BTreeSet<u16>,
) -> BTreeMap<NodeId, Ipv4Addr> {
    let numbers = range.nodes();
    let mut is_taken = vec![false; usize::from(range.last()) + 1];
    for number in taken.range(..=range.last()) {
        is_taken[usize::from(*number)] = true;
    }
    let mut addresses = BTreeMap::new();
    for node in nodes {
        // Ids are random. Begin with a number that depends on nothing else, so that it seldom changes.
        let [a, b, ..] = *node.as_bytes();
        let start = u16::from_be_bytes([a, b]) % numbers.len().max(1) as u16;
        let from_start = numbers.clone().skip(usize::from(start));
        let free = from_start
            .chain(numbers.clone())
            .find(|number| !std::mem::replace(&mut is_taken[usize::from(*number)], true));
        // Each further node would search the whole range in vain.
        let Some(number) = free else { break };
        addresses.insert(node, range.host(u32::from(number)));
    }
    addresses
}

/// The prefix of the IPv6 addresses that belong to the guest with this address, a /64.
#[must_use]
pub fn prefix6(address: Ipv4Addr) -> Ipv6Addr {
    let [a, b, c, d] = address.octets().map(u16::from);
    let [first, second] = ULA;
    Ipv6Addr::new(first, second, a << 8 | b, c << 8 | d, 0, 0, 0, 0)
}

/// The address that a guest has if it derives one from its MAC address, as Linux does by default.
#[must_use]
pub fn derived6(address: Ipv4Addr, mac: [u8; 6]) -> Ipv6Addr {
    Ipv6Addr::from_bits(
        prefix6(address).to_bits() | link_local(mac).to_bits() & u128::from(u64::MAX),
    )
}

/// The first address with the prefix of [`prefix6`]. Hosts have it.
pub(crate) fn first6(address: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(prefix6(address).to_bits() | 1)
}

/// The link-local address that is computed from a hardware address (RFC 4291, appendix A).
pub(crate) fn link_local(mac: [u8; 6]) -> Ipv6Addr {
    let [a, b, c, d, e, f] = mac;
    let half = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
    Ipv6Addr::from_bits(0xfe80 << 112 | u128::from(half))
}

/// The address of the card of the guest with this number, one of [`Range::guests`].
#[must_use]
pub fn mac(number: u16) -> [u8; 6] {
    let [high, low] = number.to_be_bytes();
    let [a, b, c, d] = CARD;
    [a, b, c, d, high, low]
}

/// Whether two blocks of addresses, each with the length of its prefix, have an address in common.
pub(crate) fn overlap(one: (IpAddr, u8), other: (IpAddr, u8)) -> bool {
    let (bits, differing) = match (one.0, other.0) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (32, u128::from(a.to_bits() ^ b.to_bits())),
        (IpAddr::V6(a), IpAddr::V6(b)) => (128, a.to_bits() ^ b.to_bits()),
        _ => return false,
    };
    let common = u32::from(one.1.min(other.1)).min(bits);
    differing.checked_shr(bits - common).unwrap_or(0) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_guest_has_an_address_that_is_computed_back_and_forth() {
        for (text, guests) in [
            ("10.86.0.0/16", 61438),
            ("10.0.0.0/8", 61438),
            ("192.168.7.0/24", 238),
            ("192.168.7.8/29", 5),
        ] {
            let range: Range = text.parse().unwrap();
            assert_eq!(range.to_string(), text);
            assert_eq!(range.guests().count(), guests, "{text}");
            for number in 0..=u16::MAX {
                let found = address(range, mac(number));
                let can_have = range.guests().contains(&number) || range.nodes().contains(&number);
                assert_eq!(found.is_some(), can_have);
                let Some(found) = found else { continue };
                assert!(range.contains(found));
                assert_ne!(found, range.gateway());
                let host = found.to_bits() & !range.mask().to_bits();
                assert_eq!(host, u32::from(number));
                assert_ne!(host, !range.mask().to_bits(), "the broadcast address");
            }
        }
        let card = [0x52, 0x12, 0x34, 0x56, 0x01, 0x02];
        let expected = Some(Ipv4Addr::new(10, 86, 1, 2));
        assert_eq!(address(Range::DEFAULT, card), expected);
    }

    #[test]
    fn an_ipv6_address_tells_whose_it_is() {
        for text in ["10.86.0.0/16", "10.0.0.0/8", "192.168.7.8/29"] {
            let range: Range = text.parse().unwrap();
            let (block, prefix) = range.block6();
            let owner = |address: Ipv6Addr| range.owner(address.into());
            for number in [2, 3, 5] {
                let guest = address(range, mac(number)).unwrap();
                for half in [0, 1, 0x5054_67ff_fe77_0005, u64::MAX] {
                    let own = Ipv6Addr::from_bits(prefix6(guest).to_bits() | u128::from(half));
                    assert_eq!(owner(own), Some(guest), "{own}");
                    assert!(overlap((own.into(), 128), (block.into(), prefix)));
                    assert!(!range.is_shared(own) && !range.is_outside(own.into()));
                }
            }
            let router = link_local(host_mac(range.gateway()));
            for own in [range.gateway6(), router] {
                assert_eq!(owner(own), Some(range.gateway()), "{own}");
                assert!(!range.is_shared(own) && !range.is_outside(own.into()));
            }
            let common = Ipv6Addr::from_bits(block.to_bits() | 7);
            for (own, is_shared) in [
                (common, true),
                (link_local(mac(5)), true),
                (Ipv6Addr::UNSPECIFIED, true),
                (Ipv6Addr::LOCALHOST, false),
                ("ff02::1".parse().unwrap(), false),
                ("2001:db8::1".parse().unwrap(), false),
                ("fd67:6f64:ac10::1".parse().unwrap(), false),
            ] {
                assert_eq!(
                    (owner(own), range.is_shared(own)),
                    (None, is_shared),
                    "{own}"
                );
                let is_outside =
                    own.is_unique_local() && own != common || own.segments()[0] == 0x2001;
                assert_eq!(range.is_outside(own.into()), is_outside, "{own}");
            }
        }
        let router = link_local([0x02, 0x67, 10, 86, 0, 1]);
        assert_eq!(
            router.to_string(),
            "fe80::67:aff:fe56:1",
            "as the kernel computes it"
        );
    }

    #[test]
    fn every_node_has_an_address_that_no_guest_has_and_keeps_it() {
        let range = Range::DEFAULT;
        // The ids of two begin alike.
        let ids = [(3, 1), (3, 2), (200, 3)].map(|(first, last)| {
            let mut id = [first; 16];
            id[15] = last;
            NodeId::from_bytes(id)
        });
        let alone = nodes(range, ids[..2].iter().copied(), &BTreeSet::new());
        let all = nodes(range, ids.iter().copied(), &BTreeSet::new());
        assert!(alone.iter().all(|(id, address)| all[id] == *address));
        let different: BTreeSet<_> = all.values().collect();
        assert_eq!(different.len(), 3);
        for address in all.values() {
            let number = (address.to_bits() & 0xffff) as u16;
            assert!(range.nodes().contains(&number), "{address}");
            let others = nodes(range, ids.iter().copied(), &[number].into());
            assert!(others.values().all(|other| other != address));
        }
        let full = range.nodes().collect();
        assert!(nodes(range, ids, &full).is_empty());
        assert!(nodes("10.0.0.0/29".parse().unwrap(), [], &full).is_empty());
    }

    #[test]
    fn what_is_no_range_is_refused_with_an_example() {
        for text in [
            "",
            "10.86.0.0",
            "10.86.0.1/16",
            "10.86.0.0/30",
            "10.86.0.0/33",
            "0.0.0.0/8",
            "127.0.0.0/8",
            "169.254.0.0/16",
            "224.0.0.0/8",
            "fd00::/64",
            "a/b",
        ] {
            let error = text.parse::<Range>().unwrap_err().to_string();
            assert!(error.contains("10.86.0.0/16"), "{error}");
        }
    }

    #[test]
    fn blocks_overlap_if_one_holds_the_other() {
        let block = |text: &str| {
            let (address, prefix) = text.split_once('/').unwrap();
            (address.parse().unwrap(), prefix.parse().unwrap())
        };
        for (one, other, expected) in [
            ("10.86.0.0/16", "10.86.7.1/32", true),
            ("10.86.0.0/16", "10.0.0.0/8", true),
            ("10.86.0.0/16", "0.0.0.0/0", true),
            ("10.86.0.0/16", "10.87.0.0/16", false),
            ("10.86.0.0/16", "::/0", false),
            ("fd00::/64", "fd00::1/128", true),
            ("fd00::/64", "fd00:0:0:1::/64", false),
            ("fd00::/64", "::/0", true),
        ] {
            assert_eq!(overlap(block(one), block(other)), expected, "{one} {other}");
            assert_eq!(overlap(block(other), block(one)), expected, "{one} {other}");
        }
    }
}
