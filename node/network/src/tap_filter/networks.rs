//! Keeps the NAT networks on one bridge apart (NAT-01).
//!
//! Between VMs, the MAC address tells the network, so a router VM can forward any packet. To and from a host, which routes
//! between all subnets, the IP addresses do.

use etherparse::{EtherType, IpNumber};

use super::bpf::Condition::{self, All, Any, Clear};
use super::bpf::{self, Instruction};
use super::groups::in_ranges;
use super::projects::{End, is_multicast, is_udp_to, own_lease};
use super::rules::{L3, at, implies, is, may_hide_discovery, not};
use crate::Range;
use crate::addresses::ULA;
use crate::nat::HOST;
use godwit_proto::cluster::{NatScope, Network};

/// A NIC's network, in a cluster that has separate ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Separation {
    /// Whom its VMs can reach.
    pub scope: NatScope,
    /// Its subnet.
    pub range: Range,
    /// All other subnets.
    pub others: Vec<Range>,
}

impl Separation {
    /// The program for frames to the NIC with the address `mac`, and that for frames from it.
    pub(super) fn programs(&self, mac: [u8; 6]) -> [Vec<Instruction>; 2] {
        let [from_host, to_host] = [End::Source, End::Destination].map(|end| at(end.mac(), HOST));
        let from_gateway = All(vec![
            Any(vec![is_multicast(), self.is_member(End::Destination)]),
            own_lease(mac),
            // A host broadcasts DHCP replies from the first of its addresses.
            Any(vec![
                All(vec![is_multicast(), is_udp_to(68)]),
                All(vec![
                    not(self.is_foreign_claim()),
                    self.may_reach(End::Source),
                ]),
            ]),
        ]);
        let is_advertisement = All(vec![
            at(L3 + 6, [IpNumber::IPV6_ICMP.0]),
            at(L3 + 40, [136]),
        ]);
        let to_gateway = All(vec![
            not(self.is_foreign_claim()),
            self.may_reach(End::Destination),
            implies(
                is(EtherType::IPV6),
                not(Any(vec![
                    may_hide_discovery(),
                    All(vec![is_advertisement, in_blocks(L3 + 48, &self.others)]),
                ])),
            ),
            // A host would remove a second tag of VLAN 0.
            not(Any([
                EtherType::VLAN_TAGGED_FRAME,
                EtherType::PROVIDER_BRIDGING,
            ]
            .map(is)
            .into())),
        ]);
        let to_vm = choose(from_host.clone(), from_gateway, self.is_member(End::Source));
        let from_vm = All(vec![
            not(from_host),
            self.is_member(End::Source),
            choose(
                Any(vec![to_host, is_multicast()]),
                to_gateway,
                self.is_member(End::Destination),
            ),
        ]);
        [to_vm, from_vm].map(|condition| bpf::compile(&condition))
    }

    /// The MAC address at this end can be that of a VM on the network.
    fn is_member(&self, end: End) -> Condition {
        let is_separate = at(end.mac(), Network::SEPARATE_MAC_PREFIX);
        match self.scope {
            NatScope::Shared => not(is_separate),
            _ => All(vec![is_separate, in_ranges(end.mac() + 2, &[self.range])]),
        }
    }

    /// The sender has an address of another network.
    fn is_foreign_claim(&self) -> Condition {
        Any(vec![
            All(vec![is(EtherType::IPV4), in_ranges(L3 + 12, &self.others)]),
            All(vec![is(EtherType::IPV6), in_blocks(L3 + 8, &self.others)]),
            All(vec![is(EtherType::ARP), in_ranges(L3 + 14, &self.others)]),
        ])
    }

    /// The VMs may exchange packets through a host with the address at this end.
    fn may_reach(&self, end: End) -> Condition {
        let (v4, v6) = (
            end.ip(self.range.gateway().into()),
            end.ip(self.range.gateway6().into()),
        );
        let [allowed4, allowed6] = match (self.scope, end) {
            // Multicast and broadcast addresses, and link-local ones, stay on the bridge.
            (NatScope::Private, _) => [
                Any(vec![in_ranges(v4, &[self.range]), all_set(v4, 0xe000)]),
                Any(vec![
                    in_blocks(v6, &[self.range]),
                    all_set(v6, 0xfe80),
                    all_set(v6, 0xff00),
                ]),
            ],
            // `is_foreign_claim` has checked it.
            (_, End::Source) => return All(Vec::new()),
            (_, End::Destination) => [
                not(in_ranges(v4, &self.others)),
                not(in_blocks(v6, &self.others)),
            ],
        };
        All(vec![
            implies(is(EtherType::IPV4), allowed4),
            implies(is(EtherType::IPV6), allowed6),
        ])
    }
}

/// The IPv6 address at `offset` belongs to one of `ranges`.
fn in_blocks(offset: u32, ranges: &[Range]) -> Condition {
    All(vec![
        at(offset, ULA.map(u16::to_be_bytes).concat()),
        in_ranges(offset + 4, ranges),
    ])
}

/// These bits of the 16 at `offset` are set.
fn all_set(offset: u32, mask: u16) -> Condition {
    let bits = (0..16).map(|bit| 1 << bit).filter(|bit| mask & bit != 0);
    All(bits.map(|bit| not(Clear(offset, bit))).collect())
}

fn choose(test: Condition, yes: Condition, no: Condition) -> Condition {
    Any(vec![All(vec![test.clone(), yes]), All(vec![not(test), no])])
}
