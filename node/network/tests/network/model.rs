//! Random rules and packets in both directions, in the kernel and in a plain model (FWL-13, FWL-14).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use etherparse::PacketBuilder;
use godwit_network::tap_filter::{Flows, Policy, Rules, Source, Tracking};
use godwit_network::{mac, prefix6};
use godwit_proto::cluster::Traffic;
use godwit_system::packet_socket;
use godwit_testkit::until;
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::world::{Namespace, World};

const VM: u16 = 10;
/// Two ports of services, and one that Linux gives to clients.
const PORTS: [u16; 3] = [53, 5000, 40000];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Syn,
    Ack,
    Udp,
    Ping,
    Pong,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Packet {
    is_outbound: bool,
    kind: Kind,
    is_v6: bool,
    peer: u16,
    /// The source and the destination.
    ports: [u16; 2],
}

impl Packet {
    fn reversed(self) -> Self {
        Self {
            is_outbound: !self.is_outbound,
            ports: [self.ports[1], self.ports[0]],
            ..self
        }
    }

    fn frame(self) -> Vec<u8> {
        let [from, to] = if self.is_outbound {
            [VM, self.peer]
        } else {
            [self.peer, VM]
        };
        let link = PacketBuilder::ethernet2(mac(from), mac(to));
        let ip = match (address(from, self.is_v6), address(to, self.is_v6)) {
            (IpAddr::V4(from), IpAddr::V4(to)) => link.ipv4(from.octets(), to.octets(), 64),
            (IpAddr::V6(from), IpAddr::V6(to)) => link.ipv6(from.octets(), to.octets(), 64),
            _ => unreachable!("both have the same family"),
        };
        let (mut frame, [from, to], body) = (Vec::new(), self.ports, &[0; 32]);
        match (self.kind, self.is_v6) {
            (Kind::Syn, _) => ip.tcp(from, to, 1, 1).syn().write_to_vec(&mut frame, body),
            (Kind::Ack, _) => ip.tcp(from, to, 1, 1).ack(1).write_to_vec(&mut frame, body),
            (Kind::Udp, _) => ip.udp(from, to).write_to_vec(&mut frame, body),
            (Kind::Ping, false) => ip.icmpv4_echo_request(1, 1).write_to_vec(&mut frame, body),
            (Kind::Pong, false) => ip.icmpv4_echo_reply(1, 1).write_to_vec(&mut frame, body),
            (Kind::Ping, true) => ip.icmpv6_echo_request(1, 1).write_to_vec(&mut frame, body),
            (Kind::Pong, true) => ip.icmpv6_echo_reply(1, 1).write_to_vec(&mut frame, body),
        }
        .unwrap();
        frame
    }
}

/// An address that no namespace has, so that none replies.
fn address(number: u16, is_v6: bool) -> IpAddr {
    let address = Ipv4Addr::from_bits(0x0a01_0000 + u32::from(number));
    if is_v6 {
        prefix6(address).into()
    } else {
        address.into()
    }
}

struct Model {
    inbound: Rules,
    outbound: Option<Rules>,
    /// The datagrams that a rule has allowed.
    flows: BTreeSet<Packet>,
    is_learning: bool,
}

impl Model {
    /// Whether a rule for the packet's direction names its peer and its destination.
    fn has_rule(&self, packet: Packet, counts_any: bool) -> bool {
        let rules = if packet.is_outbound {
            self.outbound.as_ref()
        } else {
            Some(&self.inbound)
        };
        let is_peer = |source: &Source| match source {
            Source::Block(block, _) => *block == address(packet.peer, packet.is_v6),
            Source::Nics(macs) => macs.contains(&mac(packet.peer)),
            _ => true,
        };
        let is_traffic = |traffic: &Traffic| match (*traffic, packet.kind) {
            (Traffic::Any, _) => counts_any,
            (Traffic::Tcp(first, last), Kind::Syn | Kind::Ack)
            | (Traffic::Udp(first, last), Kind::Udp) => (first..=last).contains(&packet.ports[1]),
            (Traffic::Icmp, Kind::Ping | Kind::Pong) => true,
            _ => false,
        };
        rules.is_none_or(|rules| {
            rules
                .iter()
                .any(|(source, traffic)| is_peer(source) && traffic.iter().any(is_traffic))
        })
    }

    fn passes(&mut self, packet: Packet) -> bool {
        if self.has_rule(packet, true) {
            self.flows.insert(packet);
            return true;
        }
        let request = packet.reversed();
        match packet.kind {
            Kind::Syn | Kind::Ping => false,
            Kind::Ack | Kind::Pong => self.has_rule(request, true),
            Kind::Udp if self.flows.contains(&request) => true,
            // The request may have passed before the tracking began.
            Kind::Udp if packet.is_outbound => self.is_learning && self.has_rule(request, false),
            Kind::Udp => {
                let port = packet.ports[1];
                let is_service = self
                    .inbound
                    .values()
                    .flatten()
                    .any(|traffic| *traffic == Traffic::Udp(port, port));
                self.is_learning && port >= 32768 && !is_service && self.has_rule(request, true)
            }
        }
    }
}

fn rules() -> impl Strategy<Value = Rules> {
    let source = prop_oneof![
        1 => Just(Source::Any),
        4 => (11..14_u16, any::<bool>()).prop_map(|(peer, is_v6)| Source::Block(address(peer, is_v6), if is_v6 { 128 } else { 32 })),
        2 => (11..14_u16).prop_map(|peer| Source::Nics([mac(peer)].into())),
    ];
    let traffic = prop_oneof![
        1 => select(&[Traffic::Any, Traffic::Icmp, Traffic::Tcp(1, 65535), Traffic::Udp(1, 65535)][..]),
        1 => select(&PORTS[..]).prop_map(|port| Traffic::Tcp(port, port)),
        2 => select(&PORTS[..]).prop_map(|port| Traffic::Udp(port, port)),
    ];
    vec((source, btree_set(traffic, 1..3)), 0..5).prop_map(Rules::from_iter)
}

fn packets() -> impl Strategy<Value = Packet> {
    let kind = prop_oneof![
        Just(Kind::Udp),
        select(&[Kind::Syn, Kind::Ack, Kind::Ping, Kind::Pong][..])
    ];
    let ports = [select(&PORTS[..]), select(&PORTS[..])];
    (any::<bool>(), kind, any::<bool>(), 11..14_u16, ports).prop_map(
        |(is_outbound, kind, is_v6, peer, ports)| Packet {
            is_outbound,
            kind,
            is_v6,
            peer,
            ports,
        },
    )
}

/// Whether `frame` gets from one packet socket to the other.
fn arrives(frame: &[u8], from: &OwnedFd, to: &OwnedFd) -> bool {
    // No rule stops ARP, so it marks the end of the wait.
    let last = [&frame[..12], &[8, 6], &[0; 46]].concat();
    for sent in [frame, &last] {
        // The kernel may report a drop.
        let _ = rustix::io::write(from, sent);
    }
    let (mut buffer, mut has_arrived) = ([0; 200], false);
    loop {
        let length = rustix::io::read(to, &mut buffer)
            .or_else(|_| Ok::<_, ()>(until("a frame", || rustix::io::read(to, &mut buffer))))
            .unwrap();
        if buffer[..length] == *last {
            return has_arrived;
        }
        has_arrived |= buffer[..length] == *frame;
    }
}

/// `PROPTEST_CASES` makes it longer.
#[test]
fn both_directions_agree_with_the_model_also_on_the_new_tap_of_a_migration() {
    let Some(world) = World::new() else { return };
    let host = &world.host;
    host.sh("ip link add br0 up type bridge; for file in /proc/sys/net/bridge/bridge-nf-call-*; do [ ! -e $file ] || echo 0 >$file; done");
    let [vm, peers] = [VM, 11].map(|number| host.attach("br0", number));
    let open = |at: &Namespace| {
        at.run(|| packet_socket::open("eth0", &[(0x06, 0, 0, 200)], 1 << 20).unwrap())
    };
    let [inside, outside] = [&vm, &peers].map(open);
    let cases = std::env::var("PROPTEST_CASES").map_or(24, |text| text.parse().unwrap());
    let config = Config {
        cases,
        max_shrink_iters: 0,
        failure_persistence: None,
        ..Config::default()
    };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let inputs = (
        rules(),
        proptest::option::weighted(0.8, rules()),
        vec(vec(packets(), 300), 3),
    );
    let result = runner.run(&inputs, |(inbound, outbound, phases)| {
        let mut model = Model {
            inbound,
            outbound,
            flows: BTreeSet::new(),
            is_learning: false,
        };
        // After an upgrade, later, and after a migration.
        for (phase, packets) in phases.into_iter().enumerate() {
            model.is_learning = phase == 0;
            let policy = Policy {
                rules: Some(Arc::new(model.inbound.clone())),
                outbound: model.outbound.clone().map(Arc::new),
                tracking: if model.is_learning {
                    Tracking::Learning
                } else {
                    Tracking::On
                },
                ..Policy::default()
            };
            let old = (phase == 2).then(|| host.run(|| Flows::of_tap("tap10").unwrap()));
            host.run(|| {
                if phase != 1 {
                    Policy::default().apply("tap10", mac(VM), None).unwrap();
                }
                policy.apply("tap10", mac(VM), None).unwrap();
                let records = old
                    .iter()
                    .flat_map(|old| old.export(Flows::TIMEOUT).unwrap());
                Flows::of_tap("tap10")
                    .unwrap()
                    .import(&Vec::from_iter(records))
                    .unwrap();
            });
            for packet in packets {
                let (from, to) = if packet.is_outbound {
                    (&inside, &outside)
                } else {
                    (&outside, &inside)
                };
                prop_assert_eq!(
                    arrives(&packet.frame(), from, to),
                    model.passes(packet),
                    "phase {}: {:?} with {:?}",
                    phase,
                    packet,
                    policy
                );
            }
        }
        Ok(())
    });
    if let Err(
        proptest::test_runner::TestError::Fail(reason, _)
        | proptest::test_runner::TestError::Abort(reason),
    ) = result
    {
        panic!("{reason}");
    }
}
