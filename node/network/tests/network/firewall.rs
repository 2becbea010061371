//! Project isolation, security groups and VLANs in the kernel (`docs/spec/firewall.md`).

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_network::tap_filter::{
    Isolation, Policy, Rules, Source, Subnet, Tracking, prevent_spoofing, remove_old_filter,
};
use godwit_network::{BRIDGE, Range, address, mac, prefix6};
use godwit_proto::cluster::Traffic;
use godwit_testkit::until;

use crate::guests::{ask_gateway, dhcp, dhcp_client, is_silent, message, receive};
use crate::world::{Namespace, OUTSIDE, STRANGER, World, say_skipped};

/// How long to wait for a packet that must arrive, and for one that must not.
const TIMEOUT: Duration = Duration::from_secs(20);
const SILENCE: Duration = Duration::from_millis(150);

fn ips(number: u16) -> [IpAddr; 2] {
    let ip = address(Range::DEFAULT, mac(number)).unwrap();
    [
        ip.into(),
        Ipv6Addr::from_bits(prefix6(ip).to_bits() | 9).into(),
    ]
}

fn subnet() -> Subnet {
    Subnet::new(Range::DEFAULT, &BTreeSet::new())
}

fn apply(host: &Namespace, number: u16, policy: &Policy) {
    let tap = format!("tap{number}");
    host.run(|| policy.apply(&tap, mac(number), None).unwrap());
}

fn project(members: impl IntoIterator<Item = u16>) -> Policy {
    let isolation = Isolation::Project(subnet(), Arc::new(members.into_iter().collect()));
    Policy {
        isolation,
        ..Policy::default()
    }
}

fn allowing(rules: impl IntoIterator<Item = (Source, Traffic)>) -> Policy {
    let mut all = Rules::new();
    for (source, traffic) in rules {
        all.entry(source).or_default().insert(traffic);
    }
    Policy {
        rules: Some(Arc::new(all)),
        ..Policy::default()
    }
}

/// Rules for `count` addresses that nobody has.
fn unrelated(
    count: u32,
    traffic: fn(u16, u16) -> Traffic,
) -> impl Iterator<Item = (Source, Traffic)> {
    let source = |index: u32| Source::Block(Ipv4Addr::from_bits(0x0a01_0000 + index).into(), 32);
    (0..count).map(move |index| (source(index), traffic(5000, 5001)))
}

/// Checks whether a datagram, large enough for three fragments, arrives in one direction.
#[track_caller]
pub(crate) fn check(from: &Namespace, to: &Namespace, address: IpAddr, port: u16, expected: bool) {
    let [server, client] = [(to, port), (from, 0)].map(|(at, port)| {
        // A socket of an earlier check stays bound while another test starts a process.
        let bind = || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port));
        at.run(|| until("the port is free", bind))
    });
    server.set_read_timeout(Some(SILENCE)).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    let arrived = loop {
        let _ = client.send_to(&[0; 4000], (address, port));
        let arrived = server.recv(&mut [0; 8]).is_ok();
        if arrived || !expected || Instant::now() > deadline {
            break arrived;
        }
    };
    assert_eq!(arrived, expected, "{address} port {port}");
}

#[test]
fn projects_reach_neither_each_other_nor_default_even_through_the_gateway() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let host = &world.host;
    let [red, red_too, blue, default] = [10, 11, 12, 13].map(|number| host.attach(BRIDGE, number));
    // With known neighbors, only the filter of the packet itself can stop it.
    for (guest, peer) in [(&red, 12), (&red, 13), (&default, 10), (&blue, 10)] {
        for ip in ips(peer) {
            guest.sh(&format!(
                "ip neighbour replace {ip} lladdr 52:54:67:77:00:{peer:02x} dev eth0"
            ));
        }
    }
    let across = |expected| {
        for (from, to, number) in [
            (&red, &blue, 12),
            (&red, &default, 13),
            (&default, &red, 10),
        ] {
            for ip in ips(number) {
                check(from, to, ip, 7, expected);
            }
        }
    };
    across(true);
    // So many members need two programs.
    let many = (100..61_000_u32)
        .filter(|number| number.wrapping_mul(*number) % 37 < 9)
        .map(|number| number as u16);
    for policy in [project(many.chain([10, 11])), project([10, 11])] {
        apply(host, 10, &policy);
        across(false);
        for ip in ips(11) {
            check(&red, &red_too, ip, 7, true);
        }
    }
    check(&red, &world.outside, OUTSIDE.into(), 7, true);
    for ip in ips(10) {
        check(host, &red, ip, 7, true);
    }
    assert!(ask_gateway(&red, "web").is_some());

    red.sh("ip route add 10.86.0.13 via 10.86.0.1");
    default.sh("ip route add 10.86.0.10 via 10.86.0.1");
    for (policy, expected) in [(project([10]), false), (Policy::default(), true)] {
        apply(host, 10, &policy);
        check(&red, &default, ips(13)[0], 7, expected);
        check(&default, &red, ips(10)[0], 7, expected);
    }
}

#[test]
fn a_filtered_vm_gets_its_lease_and_dns_knows_who_asks() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let policy = Policy {
        rules: Some(Arc::default()),
        ..project([5])
    };
    world
        .host
        .run(|| policy.apply("tap0", mac(5), None).unwrap());
    let client = dhcp_client(&world.guest, Ipv4Addr::UNSPECIFIED);
    assert!(dhcp(&client, mac(5), &[53, 1, 1]).is_some());
    world.configure_guest();
    let stranger = world.host.attach(BRIDGE, STRANGER.octets()[3].into());
    let code = |from: &Namespace| ask_gateway(from, "web.godwit.internal").unwrap()[3] & 0xf;
    assert_eq!([code(&world.guest), code(&stranger)], [0, 3]);
}

#[test]
fn dhcp_does_not_tell_a_project_the_name_of_another_vm() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let number = STRANGER.octets()[3].into();
    let stranger = world.host.attach(BRIDGE, number);
    apply(&world.host, number, &project([number]));
    let client = dhcp_client(&stranger, Ipv4Addr::UNSPECIFIED);
    // DHCPDISCOVER and DHCPINFORM for the NIC of another VM, with the sender's address as `ciaddr`.
    for kind in [1, 8] {
        let mut request = message(mac(5), &[53, 1, kind]);
        request[12..16].copy_from_slice(&STRANGER.octets());
        let server = (Range::DEFAULT.gateway(), 67);
        client.send_to(&request, server).unwrap();
    }
    assert!(is_silent(&client));
}

#[test]
fn a_security_group_admits_only_its_rules_and_keeps_established_connections() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let host = &world.host;
    let [server, friend, other] = [10, 11, 12].map(|number| host.attach(BRIDGE, number));
    let listeners = [&server, &other].map(|at| at.run(|| TcpListener::bind("[::]:80").unwrap()));
    let connect = |from: &Namespace, ip, timeout| {
        from.run(|| TcpStream::connect_timeout(&(ip, 80).into(), timeout))
    };
    let mut old = connect(&other, ips(10)[0], TIMEOUT).unwrap();
    let (mut accepted, _) = listeners[0].accept().unwrap();

    let nics = Source::Nics([mac(11)].into());
    let rules = [
        (nics, Traffic::Tcp(80, 90)),
        (Source::Nodes(subnet()), Traffic::Any),
        (Source::Block(ips(12)[0], 32), Traffic::Udp(53, 53)),
        (Source::Block(ips(12)[1], 64), Traffic::Udp(53, 53)),
    ];
    // The rule for `friend` is in the last of several programs, which the second policy must remove.
    let rules = unrelated(1000, Traffic::Tcp).chain(rules);
    apply(host, 10, &allowing(rules));
    for ip in ips(10) {
        connect(&friend, ip, TIMEOUT).unwrap();
        connect(host, ip, TIMEOUT).unwrap();
        check(&other, &server, ip, 53, true);
        connect(&other, ip, SILENCE).unwrap_err();
        check(&other, &server, ip, 54, false);
        check(&friend, &server, ip, 53, false);
    }
    apply(host, 10, &allowing([(Source::Any, Traffic::Icmp)]));
    connect(&friend, ips(10)[0], SILENCE).unwrap_err();
    connect(&server, ips(12)[0], TIMEOUT).unwrap();
    old.write_all(b"x").unwrap();
    accepted.set_read_timeout(Some(TIMEOUT)).unwrap();
    accepted.read_exact(&mut [0]).unwrap();
    apply(host, 10, &Policy::default());
    connect(&other, ips(10)[0], TIMEOUT).unwrap();
}

#[test]
fn a_steady_udp_client_is_cut_off_when_its_rule_is_removed() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let vms = [10, 11].map(|number| world.host.attach(BRIDGE, number));
    let [server, client] = vms
        .each_ref()
        .map(|at| at.run(|| UdpSocket::bind("0.0.0.0:7").unwrap()));
    let allow = |traffic| {
        let policy = Policy {
            tracking: Tracking::On,
            ..allowing([(Source::Any, traffic)])
        };
        apply(&world.host, 10, &policy);
        client.send_to(b"request", (ips(10)[0], 7)).unwrap();
    };
    allow(Traffic::Udp(7, 7));
    server
        .send_to(b"reply", receive(&server).unwrap().1)
        .unwrap();
    receive(&client).unwrap();
    allow(Traffic::Icmp);
    assert!(is_silent(&server));
}

#[test]
fn the_kernel_takes_the_largest_security_groups_on_a_tap_from_a_version_without_them() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let host = &world.host;
    let [server, client] = [10, 11].map(|number| host.attach(BRIDGE, number));
    if !host.try_sh("tc qdisc add dev tap10 ingress").0 {
        return say_skipped("needs tc");
    }
    host.run(|| {
        assert!(remove_old_filter("tap10").unwrap());
        prevent_spoofing("tap10", mac(10), &[]).unwrap();
        assert!(!remove_old_filter("tap10").unwrap());
        assert!(!remove_old_filter("tap11").unwrap());
    });
    let last = (Source::Block(ips(11)[0], 32), Traffic::Udp(7, 7));
    let rules = unrelated(19_999, Traffic::Udp).chain([last]);
    apply(host, 10, &allowing(rules));
    check(&client, &server, ips(10)[0], 7, true);
    check(&client, &server, ips(10)[0], 8, false);
}

#[test]
fn a_vlan_has_its_tag_on_the_bridge_and_a_guest_cannot_leave_it() {
    let Some(world) = World::new() else { return };
    let host = &world.host;
    host.sh("ip link add br0 up type bridge");
    let [server, peer, trunk] = [10, 11, 12].map(|number| host.attach("br0", number));
    // A guest that tags its own frames.
    trunk.sh("ip link add br1 up type bridge; ip link set eth0 master br1");
    let inner = trunk.attach("br1", 13);
    let vlan = |vlan| Policy {
        vlan,
        ..Policy::default()
    };
    apply(host, 10, &vlan(Some(20)));
    apply(&trunk, 13, &vlan(Some(20)));
    for (id, expected) in [(Some(20), true), (Some(21), false), (None, false)] {
        apply(host, 11, &vlan(id));
        check(&peer, &server, ips(10)[0], 7, expected);
        check(&server, &peer, ips(11)[0], 7, expected);
    }
    for (id, expected) in [(None, true), (Some(21), false), (Some(20), false)] {
        apply(host, 12, &vlan(id));
        check(&inner, &server, ips(10)[0], 7, expected);
    }
    apply(host, 11, &vlan(Some(20)));
    let mut filtered = allowing([(Source::Any, Traffic::Udp(7, 7))]);
    filtered.vlan = Some(20);
    apply(host, 10, &filtered);
    check(&peer, &server, ips(10)[0], 7, true);
    check(&peer, &server, ips(10)[0], 8, false);
}

#[test]
fn a_nat_network_leaves_the_vms_on_a_bridged_uplink_alone() {
    let Some(world) = World::new() else { return };
    let host = &world.host;
    host.sh("echo 0 > /proc/sys/net/ipv4/ip_forward
         ip link add br0 up type bridge
         ip address flush dev eth0
         ip link set eth0 master br0
         ip address add 203.0.113.10/24 dev br0
         ip route add default via 203.0.113.2");
    let [server, client] = [10, 11].map(|number| host.attach("br0", number));
    server.sh("ip address add 203.0.113.20/24 dev eth0");
    client.sh("ip address add 203.0.113.21/24 dev eth0");
    let _network = world.open();
    let guarded = host.sh("nft list set inet godwit godwit_guarded4");
    assert!(guarded.contains("br0"));
    let filter_bridges = "echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables";
    if !host.try_sh(filter_bridges).0 {
        return say_skipped("needs br_netfilter");
    }
    check(&client, &server, [203, 0, 113, 20].into(), 7, true);
}

/// The sender's thread also runs the bridge, the filters and the receiver's network stack.
#[test]
#[ignore = "a measurement"]
fn throughput_with_100_rules() {
    let Some(world) = World::new() else { return };
    let host = &world.host;
    host.sh("ip link add br0 up type bridge");
    let [server, client] = [10, 11].map(|number| host.attach("br0", number));
    let [to, from] = [10, 11].map(|number| ips(number)[0]);
    let own = [Traffic::Tcp(5000, 5000), Traffic::Udp(5000, 5000)]
        .map(|traffic| (Source::Block(from, 32), traffic));
    let others = unrelated(49, Traffic::Tcp).chain(unrelated(49, Traffic::Udp));
    let mut filtered = allowing(others.chain(own));
    (filtered.outbound, filtered.tracking) = (filtered.rules.clone(), Tracking::On);
    let policies = [Policy::default(), filtered];
    let listener = server.run(|| TcpListener::bind((to, 5000)).unwrap());
    let sink = server.run(|| UdpSocket::bind((to, 5000)).unwrap());
    let mut stream = client.run(|| TcpStream::connect((to, 5000)).unwrap());
    let socket = client.run(|| UdpSocket::bind((from, 0)).unwrap());
    stream.set_nodelay(true).unwrap();
    let (mut accepted, _) = listener.accept().unwrap();
    let mut buffer = vec![0; 1 << 15];
    for (name, size) in [("TCP", 1 << 15), ("TCP", 1400), ("UDP", 1400)] {
        let buffer = &mut buffer[..size];
        let mut transfer = |count: usize| {
            let start = Instant::now();
            for _ in 0..count {
                if name == "TCP" {
                    stream.write_all(buffer).unwrap();
                    accepted.read_exact(buffer).unwrap();
                } else {
                    socket.send_to(buffer, (to, 5000)).unwrap();
                    sink.recv(buffer).unwrap();
                }
            }
            (count * size * 8) as f64 / start.elapsed().as_secs_f64() / 1e9
        };
        let mut pairs = [[0.0_f64; 2]; 61];
        for (round, pair) in pairs.iter_mut().enumerate() {
            // The order alternates, so that a drift of the machine's speed favors neither.
            for index in [round % 2, 1 - round % 2] {
                apply(host, 10, &policies[index]);
                // Compiling and loading the filters has emptied the CPU's caches.
                transfer(200);
                pair[index] = transfer(2000);
            }
        }
        let [none, rules, ratio] = [
            pairs.map(|[none, _]| none),
            pairs.map(|[_, rules]| rules),
            pairs.map(|[none, rules]| rules / none),
        ]
        .map(|mut values| {
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        });
        println!(
            "{name}, {size} bytes, medians: {none:.2} Gbit/s without rules, {rules:.2} with 100 each way, ratio {ratio:.3}x"
        );
    }
}
