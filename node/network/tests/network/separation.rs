//! Separate and private networks on one bridge (NAT-01), and broadcasts (NAT-03).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::Arc;
use std::time::Instant;

use godwit_network::tap_filter::{Policy, Separation};
use godwit_network::{BRIDGE, Config, NatNetwork, Range, Segment, mac, prefix6};
use godwit_proto::cluster::NatScope;

use crate::firewall::check;
use crate::namespace::mac_text;
use crate::world::{Namespace, OUTSIDE, World};

struct Vm {
    at: Namespace,
    mac: [u8; 6],
    addresses: [IpAddr; 2],
}

#[test]
fn a_separate_network_reaches_only_itself_and_the_outside_and_a_private_one_only_itself() {
    let Some(world) = World::new() else { return };
    let host = &world.host;
    let ranges =
        ["10.86.0.0/16", "10.90.0.0/24", "10.91.0.0/24"].map(|text| text.parse::<Range>().unwrap());
    let scopes = [NatScope::Shared, NatScope::Separate, NatScope::Private];
    let segment = |index: usize| Segment {
        range: ranges[index],
        is_private: index == 2,
        mtu: 1450,
        own_address: None,
    };
    let config = Config {
        separate: vec![segment(1), segment(2)],
        ..world.config()
    };
    host.run(|| NatNetwork::open(config).unwrap());
    let vm = |network: usize, number: u16| {
        let (at, range) = (host.attach(BRIDGE, number), ranges[network]);
        let mac = if network == 0 {
            mac(number)
        } else {
            range.separate_mac(number)
        };
        let v4 = Ipv4Addr::from_bits(range.gateway().to_bits() - 1 + u32::from(number));
        let v6 = Ipv6Addr::from_bits(prefix6(v4).to_bits() | 9);
        at.sh(&format!(
            "ip address flush dev eth0 scope global; ip link set eth0 address {}
             ip address add {v4}/{} dev eth0; ip address add {v6}/{} dev eth0 nodad
             ip route add default via {}; ip route add default via {}",
            mac_text(mac),
            range.prefix(),
            range.block6().1,
            range.gateway(),
            range.gateway6(),
        ));
        let others = ranges.into_iter().filter(|other| *other != range).collect();
        let separation = Some(Arc::new(Separation {
            scope: scopes[network],
            range,
            others,
        }));
        let policy = Policy {
            is_nat: true,
            separation,
            ..Policy::default()
        };
        host.run(|| policy.apply(&format!("tap{number}"), mac, None).unwrap());
        Vm {
            at,
            mac,
            addresses: [v4.into(), v6.into()],
        }
    };
    let networks =
        [0, 1, 2].map(|network| [10, 11].map(|number| vm(network, number + 2 * network as u16)));
    for (index, [one, two]) in networks.iter().enumerate() {
        let [stranger, _] = &networks[(index + 1) % 3];
        for family in 0..2 {
            check(&one.at, &two.at, two.addresses[family], 7, true);
            check(host, &one.at, one.addresses[family], 7, true);
            // Through the gateway, and then straight over the bridge.
            let target = stranger.addresses[family];
            check(&one.at, &stranger.at, target, 7, false);
            one.at.sh(&format!(
                "ip route add {target} dev eth0; ip neighbour replace {target} lladdr {} dev eth0",
                mac_text(stranger.mac)
            ));
            check(&one.at, &stranger.at, target, 7, false);
        }
        // The guest sets a route, although DHCP names none on a private network.
        check(&one.at, &world.outside, OUTSIDE.into(), 7, index != 2);
    }
}

#[test]
fn a_broadcast_storm_is_cut_off_at_its_tap() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let [sender, other] = [10, 11].map(|number| world.host.attach(BRIDGE, number));
    let policy = Policy {
        is_nat: true,
        ..Policy::default()
    };
    world
        .host
        .run(|| policy.apply("tap10", mac(10), None).unwrap());
    let socket = sender.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    socket.set_broadcast(true).unwrap();
    let started = Instant::now();
    for _ in 0..50_000 {
        let _ = socket.send_to(b"x", "10.86.255.255:9");
    }
    let received: u64 = other
        .sh("cat /sys/class/net/eth0/statistics/rx_packets")
        .trim()
        .parse()
        .unwrap();
    assert!(
        (100..2000 * (started.elapsed().as_secs() + 3)).contains(&received),
        "{received}"
    );
    check(&sender, &other, [10, 86, 0, 11].into(), 7, true);
}
