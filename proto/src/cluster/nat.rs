//! The options of NAT networks, and the range of LAN addresses (`docs/spec/nat.md`).

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use rkyv::{Archive, Deserialize, Serialize};

use super::Network;

/// The options of a NAT network.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NatOptions {
    /// Whom its VMs can reach.
    pub scope: NatScope,
    /// Its MTU; `None` for [`NatOptions::DEFAULT_MTU`].
    pub mtu: Option<u16>,
}

impl NatOptions {
    /// The MTU of a network that has none set.
    pub const DEFAULT_MTU: u16 = 1500;
    /// The valid MTUs. IPv6 needs the smallest.
    pub const MTUS: RangeInclusive<u16> = 1280..=9216;
    /// The most networks that are not [shared](NatScope::Shared).
    pub const MAX_SEPARATE: usize = 64;

    /// The MTU in effect.
    #[must_use]
    pub fn effective_mtu(self) -> u16 {
        self.mtu.unwrap_or(Self::DEFAULT_MTU)
    }
}

keywords! {
    /// Whom the VMs of a NAT network can reach.
    #[derive(Default)]
    pub enum NatScope {
        /// The outside, and the VMs of all shared networks, which have the same subnet.
        #[default]
        Shared = "shared",
        /// The outside, and the VMs of this network.
        Separate = "separate",
        /// Only the VMs of this network.
        Private = "private",
    }
}

impl Network {
    /// The subnet of the shared NAT networks, unless they name another.
    pub const DEFAULT_SUBNET: &str = "10.86.0.0/16";
    /// The first bytes of the MAC addresses on separate networks. The IPv4 address follows.
    pub const SEPARATE_MAC_PREFIX: [u8; 2] = [0x06, 0x67];

    /// Whom its VMs can reach; `None` for a bridged network.
    #[must_use]
    pub fn nat_scope(&self) -> Option<NatScope> {
        (self.bridge == Self::NAT_BRIDGE).then_some(self.nat.scope)
    }

    /// Whether it is a NAT network with a dedicated subnet.
    #[must_use]
    pub fn is_separate(&self) -> bool {
        self.nat.scope != NatScope::Shared
    }
}

/// IPv4 addresses: single ones, `FIRST-LAST` and `ADDRESS/LENGTH`, separated by commas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressRange(Vec<RangeInclusive<Ipv4Addr>>);

impl AddressRange {
    /// Whether it has no address.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has `address`.
    #[must_use]
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.iter().any(|range| range.contains(&address))
    }

    /// Whether the two have an address in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let meets = |one: &RangeInclusive<Ipv4Addr>| {
            (other.0.iter()).any(|two| one.start() <= two.end() && two.start() <= one.end())
        };
        self.0.iter().any(meets)
    }

    /// The addresses of a value of [`Network::subnet`].
    #[must_use]
    pub fn of_subnet(subnet: Option<&str>) -> Self {
        let parsed = subnet.unwrap_or(Network::DEFAULT_SUBNET).parse();
        parsed.unwrap_or_default()
    }
}

impl FromStr for AddressRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let part = |text: &str| {
            let address = |text: &str| text.trim().parse::<Ipv4Addr>().ok();
            if let Some((first, length)) = text.split_once('/') {
                let length = length.parse().ok().filter(|length| *length <= 32)?;
                let (first, host) = (address(first)?, u32::MAX.unbounded_shr(length));
                let last = Ipv4Addr::from_bits(first.to_bits() | host);
                return (first.to_bits() & host == 0).then_some(first..=last);
            }
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(address(first)?..=address(last)?).filter(|range| !range.is_empty())
        };
        let parts = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        let ranges = parts.map(part).collect::<Option<_>>();
        ranges.map(Self).ok_or(
            "IPv4 addresses, ranges or blocks, separated by commas, such as 192.0.2.50-192.0.2.99,198.51.100.16/28",
        )
    }
}
