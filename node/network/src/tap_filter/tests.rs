//! The compiled programs against plain models. `tests/network/firewall.rs` runs them in the kernel.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use godwit_proto::cluster::Traffic;
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;

use super::bpf::{self, ACCEPT, CONTINUE, Instruction};
use super::groups::Part;
use super::projects::End;
use super::{Isolation, Rules, Source, Subnet, exempt, groups};
use crate::nat::host_mac;
use crate::{Range, mac, prefix6};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Layout {
    Plain,
    /// IP options, or an extension header.
    Options,
    /// With its offset, in units of 8 bytes.
    Fragment(u8),
}

#[derive(Clone, Copy, Debug)]
struct Packet {
    macs: [[u8; 6]; 2],
    /// The source and the destination. In IPv6, they have the prefixes of these.
    addresses: [Ipv4Addr; 2],
    is_v6: bool,
    layout: Layout,
    protocol: u8,
    port: u16,
    /// The TCP flags, and the ICMP type.
    flags: u8,
}

impl Packet {
    /// A plain datagram by IPv4.
    fn udp(macs: [[u8; 6]; 2], addresses: [Ipv4Addr; 2], port: u16) -> Self {
        Self {
            macs,
            addresses,
            is_v6: false,
            layout: Layout::Plain,
            protocol: 17,
            port,
            flags: 0,
        }
    }

    fn frame(&self) -> Vec<u8> {
        let (protocol, [from, to]) = (self.protocol, self.addresses);
        let header = if self.is_v6 {
            let (next, extension) = match self.layout {
                Layout::Plain => (protocol, vec![]),
                Layout::Options => (60, vec![protocol, 0, 1, 4, 0, 0, 0, 0]),
                Layout::Fragment(offset) => (44, vec![protocol, 0, 0, offset << 3 | 1, 0, 0, 0, 1]),
            };
            let start = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 40, next, 64];
            let [from, to] = [from, to].map(|address| prefix6(address).octets());
            [&start[..], &from, &to, &extension].concat()
        } else {
            let (first, [more, offset], options) = match self.layout {
                Layout::Plain => (0x45, [0x40, 0], vec![]),
                Layout::Options => (0x46, [0, 0], vec![1; 4]),
                Layout::Fragment(offset) => (0x45, [0x20, offset], vec![]),
            };
            let start = [
                8, 0, first, 0, 0, 60, 0, 0, more, offset, 64, protocol, 0, 0,
            ];
            [&start[..], &from.octets(), &to.octets(), &options].concat()
        };
        let mut payload = [0; 40];
        (payload[0], payload[13]) = (self.flags, self.flags);
        payload[2..4].copy_from_slice(&self.port.to_be_bytes());
        [&self.macs[1][..], &self.macs[0], &header, &payload].concat()
    }

    fn is_accepted(&self, rules: &Rules) -> bool {
        let has_header = matches!(self.layout, Layout::Plain | Layout::Fragment(0));
        let is = |protocol| has_header && self.protocol == protocol;
        let (icmp, replies): (u8, &[u8]) = match self.is_v6 {
            true => (58, &[1, 2, 3, 4, 129, 134, 135, 136]),
            false => (1, &[0, 3, 11, 12]),
        };
        let is_service = rules.values().flatten().any(|traffic| {
            let Traffic::Udp(first, last) = *traffic else {
                return false;
            };
            let high = first.max(32768)..=last;
            high.contains(&self.port) && high.len() <= 256
        });
        let needs_no_rule = matches!(self.layout, Layout::Fragment(2..))
            || is(6) && self.flags & 0x12 != 2
            || is(17) && matches!(self.port, 68 | 546 | 32768..) && !is_service
            || is(icmp) && replies.contains(&self.flags);
        let from = self.addresses[0];
        let is_sender = |source: &Source| match source {
            Source::Any => true,
            Source::Nodes(_) => self.macs[0] == host_mac(from) && from == Range::DEFAULT.gateway(),
            Source::Nics(macs) => macs.contains(&self.macs[0]),
            Source::Block(block, length) => {
                let from: IpAddr = if self.is_v6 {
                    prefix6(from).into()
                } else {
                    from.into()
                };
                crate::addresses::overlap((*block, *length), (from, 128))
            }
        };
        let is_traffic = |traffic: &Traffic| match *traffic {
            Traffic::Any => true,
            Traffic::Icmp => is(icmp),
            Traffic::Tcp(first, last) => is(6) && (first..=last).contains(&self.port),
            Traffic::Udp(first, last) => is(17) && (first..=last).contains(&self.port),
        };
        needs_no_rule
            || rules
                .iter()
                .any(|(source, traffic)| is_sender(source) && traffic.iter().any(is_traffic))
    }
}

fn verdict(programs: &[Vec<Instruction>], frame: &[u8]) -> u32 {
    let fits = |program: &Vec<_>| program.len() <= bpf::MAX_INSTRUCTIONS;
    assert!(programs.iter().all(fits));
    let mut verdicts = programs.iter().map(|program| bpf::run(program, frame).0);
    verdicts
        .find(|verdict| *verdict != CONTINUE)
        .unwrap_or(CONTINUE)
}

fn untracked(rules: &Rules) -> Vec<Instruction> {
    exempt::inbound(false, Some(exempt::client_ports(rules)))
}

fn ip(range: Range, number: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(range.gateway().to_bits() - 1 + u32::from(number))
}

fn packets() -> impl Strategy<Value = Packet> {
    let layout = prop_oneof![3 => Just(Layout::Plain), 1 => Just(Layout::Options), 2 => (0..4_u8).prop_map(Layout::Fragment)];
    let protocol = proptest::sample::select(&[1_u8, 6, 17, 47, 58][..]);
    let port = prop_oneof![4 => 0..600_u16, 2 => 32760..32776_u16, 1 => 65525..=u16::MAX];
    let flags = prop_oneof![Just(2_u8), 0..20_u8, 127..140_u8];
    (
        prop_oneof![1..3_u16, 1..600_u16],
        any::<bool>(),
        layout,
        protocol,
        port,
        flags,
    )
        .prop_map(|(number, is_v6, layout, protocol, port, flags)| {
            let from = ip(Range::DEFAULT, number);
            let sender = if number == 1 {
                host_mac(from)
            } else {
                mac(number)
            };
            Packet {
                macs: [sender, mac(5)],
                addresses: [from, ip(Range::DEFAULT, 5)],
                is_v6,
                layout,
                protocol,
                port,
                flags,
            }
        })
}

fn rules() -> impl Strategy<Value = Rules> {
    let source = prop_oneof![
        1 => Just(Source::Any),
        1 => Just(Source::Nodes(Subnet::new(Range::DEFAULT, &BTreeSet::new()))),
        4 => (0..600_u16, prop_oneof![20 => 22..=32_u8, 1 => 0..22_u8]).prop_map(|(number, length)| Source::Block(ip(Range::DEFAULT, number).into(), length)),
        4 => (0..600_u16, prop_oneof![3 => 54..=66_u8, 1 => 0..=128_u8]).prop_map(|(number, length)| Source::Block(prefix6(ip(Range::DEFAULT, number)).into(), length)),
        2 => btree_set(2..600_u16, 0..250).prop_map(|numbers| Source::Nics(numbers.into_iter().map(mac).collect())),
    ];
    let traffic = prop_oneof![
        1 => Just(Traffic::Any),
        1 => Just(Traffic::Icmp),
        3 => (prop_oneof![32760..32776_u16, 65525..=u16::MAX], prop_oneof![4 => 0..3_u16, 1 => 250..270_u16])
            .prop_map(|(first, more)| Traffic::Udp(first, first.saturating_add(more))),
        30 => (0..600_u16, 0..20_u16).prop_map(|(first, more)| Traffic::Tcp(first, first + more)),
        30 => (0..600_u16, 0..20_u16).prop_map(|(first, more)| Traffic::Udp(first, first + more)),
    ];
    vec((source, btree_set(traffic, 0..6)), 0..80).prop_map(Rules::from_iter)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn security_groups_accept_what_the_model_accepts(rules in rules(), packets in vec(packets(), 300)) {
        let programs = Vec::from_iter([untracked(&rules)].into_iter().chain(groups::programs(&rules, End::Source, Part::Requests)));
        for packet in packets {
            let frame = packet.frame();
            prop_assert_eq!(verdict(&programs, &frame) == ACCEPT, packet.is_accepted(&rules), "{:?}", packet);
            // The interpreter panics at a load beyond the frame, with which the kernel would accept it.
            verdict(&programs, &frame[..usize::from(packet.port) % frame.len()]);
        }
    }

    #[test]
    fn a_project_of_any_size_reaches_only_its_members_and_the_hosts(
        range in proptest::sample::select(&Range::CANDIDATES[..]),
        numbers in prop_oneof![vec(any::<u16>(), 1..20), vec(any::<u16>(), 300..6000)],
        others in vec(any::<u16>(), 100),
        packet in packets(),
    ) {
        let mask = !range.mask().to_bits() as u16;
        let members = Arc::new(BTreeSet::from_iter(numbers.iter().map(|number| number & mask)));
        let old_vm = *range.nodes().start() + 3;
        let subnet = Subnet::new(range, &[old_vm].into());
        let [sources, destinations] = Isolation::Project(subnet, members.clone()).programs(mac(5));
        let passes = |peer_mac, peer| {
            let to_vm = Packet { macs: [peer_mac, mac(5)], addresses: [peer, ip(range, 5)], ..packet };
            let from_vm = Packet { macs: [mac(5), peer_mac], addresses: [ip(range, 5), peer], ..packet };
            [verdict(&sources, &to_vm.frame()), verdict(&destinations, &from_vm.frame())].map(|verdict| verdict == CONTINUE)
        };
        let gateway = host_mac(range.gateway());
        for number in numbers.iter().take(100).chain(&others).chain(&[old_vm, 1]).map(|number| number & mask) {
            let is_host = number < 2 || range.nodes().contains(&number) && number != old_vm;
            let expected = [is_host || members.contains(&number); 2];
            prop_assert_eq!(passes(mac(number), ip(range, number)), expected);
            prop_assert_eq!(passes(gateway, ip(range, number)), expected);
        }
        prop_assert_eq!(passes(gateway, Ipv4Addr::new(192, 0, 2, 1)), [true; 2]);
    }
}

#[test]
fn a_packet_is_not_compared_with_every_source_address() {
    let range = Range::DEFAULT;
    for is_v6 in [false, true] {
        // The most instructions that a packet from any of `count` sources takes. Each has a different port.
        let cost = |count: u16| {
            let numbers = (1..=count).map(|index| 100 + 3 * index);
            let rules = Rules::from_iter(numbers.clone().map(|number| {
                let source = match is_v6 {
                    true => Source::Block(prefix6(ip(range, number)).into(), 64),
                    false => Source::Block(ip(range, number).into(), 32),
                };
                (source, BTreeSet::from([Traffic::Udp(number, number)]))
            }));
            let program = groups::programs(&rules, End::Source, Part::Requests)
                .next()
                .unwrap();
            let costs = numbers.map(|number| {
                let addresses = [ip(range, number), ip(range, 5)];
                let mut packet = Packet::udp([mac(number), mac(5)], addresses, number);
                packet.is_v6 = is_v6;
                let (verdict, executed) = bpf::run(&program, &packet.frame());
                assert_eq!(verdict, ACCEPT, "{packet:?}");
                executed
            });
            costs.max().unwrap()
        };
        let [one, hundred] = [1, 100].map(cost);
        assert!(hundred < one + 20, "{one} and {hundred} instructions");
    }
}

#[test]
fn a_project_sends_no_other_broadcasts_than_dhcp_and_gets_no_frames_of_others() {
    let project = Isolation::Project(
        Subnet::new(Range::DEFAULT, &BTreeSet::new()),
        Arc::new([5, 6].into()),
    );
    let [sources, destinations] = project.programs(mac(5));
    let [unicast, _] = Isolation::Unicast.programs(mac(5));
    let gateway = Range::DEFAULT.gateway();
    let udp = |macs, port| Packet::udp(macs, [gateway; 2], port).frame();
    let passes = |programs: &[_], frame: &[u8]| verdict(programs, frame) == CONTINUE;
    assert!(passes(&destinations, &udp([mac(5), [0xff; 6]], 67)));
    assert!(!passes(&destinations, &udp([mac(5), [0xff; 6]], 5353)));
    for programs in [&sources, &unicast] {
        assert!(passes(programs, &udp([mac(6), mac(5)], 7)));
        assert!(!passes(programs, &udp([mac(6), mac(7)], 7)));
    }
    let mut lease = udp([host_mac(gateway), [0xff; 6]], 68);
    for (owner, expected) in [(5, true), (7, false)] {
        lease.resize(70, 0);
        lease.extend(mac(owner));
        assert_eq!(passes(&sources, &lease), expected);
    }
}

#[test]
fn any_number_of_services_on_client_ports_fits_in_a_program() {
    for step in [3, 31, 129] {
        let ports = (32768..=u16::MAX)
            .step_by(step)
            .map(|port| Traffic::Udp(port, port));
        let length = untracked(&[(Source::Any, ports.collect())].into()).len();
        assert!(length <= bpf::MAX_INSTRUCTIONS, "{step}: {length}");
    }
}
