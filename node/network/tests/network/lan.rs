//! LAN addresses (NAT-04, NAT-05), and the flows of published ports (NAT-06).

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use godwit_network::lan::{self, LanAddress};
use godwit_network::tap_filter::{Policy, isolate_from_host};
use godwit_network::{ConnectionOwner, Range, mac};
use godwit_testkit::until;

use crate::firewall::check;
use crate::guests::{is_blocked, is_silent, receive, tell, told};
use crate::world::{GUEST, HOST, OUTSIDE, STRANGER, World, guest_address, publish, served};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 50);

fn nic() -> ConnectionOwner {
    ConnectionOwner::Nic(guest_address())
}

fn lan_address(address: Ipv4Addr) -> LanAddress {
    LanAddress {
        address,
        guest: guest_address(),
        mac: mac(GUEST),
        range: Range::DEFAULT,
        is_here: true,
    }
}

/// Serves [`ADDRESS`] for the guest on the host's tap.
fn serve(world: &World) {
    world.host.run(|| {
        let policy = Policy {
            is_nat: true,
            ..Policy::default()
        };
        policy.apply("tap0", mac(GUEST), None).unwrap();
        assert_eq!(
            lan::serve(&world.config(), &[lan_address(ADDRESS)]).unwrap(),
            [].into()
        );
    });
}

#[test]
fn a_lan_address_follows_its_vm_with_its_connections() {
    let Some(first) = World::new() else { return };
    let second = World::new().unwrap();
    // Both hosts are on the switch of the first one's outside.
    let (client, guest) = (&first.outside, &first.guest);
    second.outside.sh(&format!(
        "ip link set eth0 down name eth1 netns {}",
        client.name
    ));
    second
        .host
        .sh("ip address flush dev eth0; ip address add 203.0.113.11/24 dev eth0");
    client.sh(&format!(
        "ip link add switch up type bridge; ip address flush dev eth0
         ip link set eth0 master switch; ip link set eth1 master switch up
         ip address add {OUTSIDE}/24 dev switch"
    ));
    let _networks = [first.open(), second.open()];
    first.configure_guest();
    serve(&first);
    serve(&second);

    let _servers = [guest, client].map(|at| tell(at, (Ipv4Addr::UNSPECIFIED, 80).into()));
    assert_eq!(
        told(client, (ADDRESS, 80).into()).unwrap(),
        OUTSIDE.to_string()
    );
    assert_eq!(
        told(guest, (OUTSIDE, 80).into()).unwrap(),
        ADDRESS.to_string()
    );
    assert!(told(&first.host, (ADDRESS, 80).into()).is_some());
    check(client, guest, ADDRESS.into(), 7, true);
    let listener = guest.run(|| TcpListener::bind("0.0.0.0:81").unwrap());
    let mut stream = client.run(|| TcpStream::connect((ADDRESS, 81)).unwrap());
    let (mut accepted, _) = listener.accept().unwrap();

    second.take(&first);
    serve(&second);
    guest.sh("ip link set eth0 up");
    // Without an announcement, the switch would go on sending to the first host.
    stream.write_all(b"x").unwrap();
    accepted
        .set_read_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    until("the connection continues", || {
        second
            .host
            .run(|| lan::ask_to_announce(&second.config(), &[lan_address(ADDRESS)]).unwrap());
        accepted.read_exact(&mut [0])
    });
    accepted.write_all(b"y").unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    stream.read_exact(&mut [0]).unwrap();

    // Both hosts are ready for the VM, and neither answers without it.
    second.host.sh("ip link set tap0 down");
    client.sh("ip neighbour flush all");
    assert!(is_blocked(client, (ADDRESS, 80).into()));
    assert!(
        !client
            .sh(&format!("ip neighbour show {ADDRESS}"))
            .contains("lladdr")
    );
}

#[test]
fn an_address_that_is_taken_or_on_no_lan_is_reported() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    world.host.run(|| {
        let users = lan::other_users(&world.config(), &[OUTSIDE, HOST, ADDRESS]);
        assert_eq!(Vec::from_iter(users.into_keys()), [OUTSIDE, HOST]);
        for (address, reason) in [
            (HOST, "the host itself"),
            ([198, 51, 100, 1].into(), "no interface"),
            ([203, 0, 113, 255].into(), "the last address"),
        ] {
            let failed = lan::serve(&world.config(), &[lan_address(address)]).unwrap();
            assert!(failed[&address].contains(reason), "{failed:?}");
            assert_eq!(lan::unavailable(&[address, ADDRESS].into()), failed);
        }
        assert!(!lan::has_links());
    });
    world.outside.sh("ip link set eth0 down");
    let reasons = world.host.run(|| lan::unavailable(&[ADDRESS].into()));
    assert_eq!(reasons[&ADDRESS], "interface eth0 has no carrier");
}

#[test]
fn a_steady_udp_client_follows_a_port_that_is_published_and_withdrawn() {
    let Some(world) = World::new() else { return };
    let (network, _servers, _runtime) = world.open();
    world.configure_guest();
    let server = world.guest.run(|| UdpSocket::bind("0.0.0.0:6005").unwrap());
    let client = world.outside.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let port = SocketAddr::from((HOST, 5005));
    for ports in [
        None,
        Some("5000-5010:6000-6010/udp"),
        None,
        Some("203.0.113.10:5005:6005/udp"),
    ] {
        let all = Vec::from_iter(ports.map(|ports| publish(ports, guest_address())));
        assert!(
            world
                .host
                .run(|| network.publish(&served(&all)).unwrap())
                .is_empty()
        );
        client.send_to(b"x", port).unwrap();
        if ports.is_some() {
            server.send_to(b"y", receive(&server).unwrap().1).unwrap();
            assert_eq!(receive(&client).unwrap().1, port);
        } else {
            assert!(is_silent(&server));
        }
    }
}

#[test]
fn connections_count_in_both_directions_and_a_limited_vm_gets_no_new_ones() {
    let Some(world) = World::new() else { return };
    let (network, _servers, _runtime) = world.open();
    world.configure_guest();
    let (host, guest, outside) = (&world.host, &world.guest, &world.outside);
    host.run(|| {
        network
            .publish(&served(&[crate::world::web_port()]))
            .unwrap()
    });
    let _servers = [guest, outside].map(|at| tell(at, (Ipv4Addr::UNSPECIFIED, 80).into()));
    let ways = [
        (guest, SocketAddr::from((OUTSIDE, 80))),
        (outside, (HOST, 8080).into()),
    ];
    let connect = || ways.map(|(from, to)| told(from, to).unwrap());
    connect();
    assert_eq!(host.run(|| network.connections().unwrap())[&nic()], 2);
    host.run(|| network.set_limited(&[nic()].into()).unwrap());
    assert_eq!(ways.map(|(from, to)| is_blocked(from, to)), [true; 2]);
    assert_eq!(host.run(|| network.connections().unwrap())[&nic()], 2);
    host.run(|| network.set_limited(&[].into()).unwrap());
    connect();
}

#[test]
fn a_burst_of_connections_is_cut_off_and_a_stream_without_replies_is_not() {
    let Some(world) = World::new() else { return };
    let (network, _servers, _runtime) = world.open();
    world.configure_guest();
    // A smaller table would be that of the whole machine, so the rule gets smaller numbers instead.
    world.host.sh(
        "nft list chain inet godwit admitted_from | grep 'limit rate' >/dev/null
        (echo flush chain inet godwit admitted_from; nft list chain inet godwit admitted_from) |
            sed -E 's,over [0-9]+/second burst [0-9]+,over 1/hour burst 50,' | nft -f -",
    );
    let sink = world
        .outside
        .run(|| UdpSocket::bind("0.0.0.0:999").unwrap());
    let sender = world.guest.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    for _ in 0..100 {
        sender.send_to(b"x", (OUTSIDE, 999)).unwrap();
        receive(&sink).unwrap();
    }
    for port in 1000..1500 {
        sender.send_to(b"x", (OUTSIDE, port)).unwrap();
    }
    sender.send_to(b"x", (OUTSIDE, 999)).unwrap();
    receive(&sink).unwrap();
    assert_eq!(
        world.host.run(|| network.connections().unwrap())[&nic()],
        50
    );
}

#[test]
fn an_address_on_a_lan_without_the_default_route_gets_a_warning() {
    let Some(world) = World::new() else { return };
    world.host.sh(
        "ip link add lan up type veth peer name other; ip address add 198.51.100.1/24 dev lan
        ip route add default via 198.51.100.2 metric 5000",
    );
    let warning = |address: Ipv4Addr| world.host.run(|| lan::routing_warning(address));
    assert_eq!(warning(ADDRESS), None);
    assert!(
        warning([198, 51, 100, 9].into())
            .unwrap()
            .contains("uses eth0, not lan")
    );
}

#[test]
fn connections_from_other_addresses_than_a_vms_own_share_one_limit() {
    let Some(world) = World::new() else { return };
    let (network, _servers, _runtime) = world.open();
    world.configure_guest();
    let (host, guest) = (&world.host, &world.guest);
    let policy = Policy {
        is_nat: true,
        unenforced_address: Some(guest_address()),
        ..Policy::default()
    };
    host.run(|| policy.apply("tap0", mac(GUEST), None).unwrap());
    host.sh("for one in all godwit0; do echo 0 >/proc/sys/net/ipv4/conf/$one/rp_filter; done");
    let sources = [guest_address(), STRANGER, [172, 16, 0, 1].into()];
    guest.sh(&format!(
        "for one in {} {}; do ip address add $one/32 dev eth0; done",
        sources[1], sources[2]
    ));
    let senders = sources.map(|source| guest.run(|| UdpSocket::bind((source, 0)).unwrap()));
    let sink = world
        .outside
        .run(|| UdpSocket::bind("0.0.0.0:999").unwrap());
    let open_all = |port: u16| {
        for sender in &senders {
            sender.send_to(b"x", (OUTSIDE, port)).unwrap();
        }
        // Packets stay in order.
        senders[0].send_to(b"x", (OUTSIDE, 999)).unwrap();
        receive(&sink).unwrap();
        let counts = host.run(|| network.connections().unwrap());
        [
            nic(),
            ConnectionOwner::Foreign,
            ConnectionOwner::Nic(STRANGER),
        ]
        .map(|owner| counts.get(&owner).copied().unwrap_or(0))
    };
    assert_eq!(open_all(1000), [2, 2, 0]);

    // Host isolation tags the same packets.
    host.run(|| isolate_from_host("tap0").unwrap());
    assert_eq!(open_all(1001), [3, 4, 0]);
    let service = host.run(|| UdpSocket::bind("0.0.0.0:998").unwrap());
    senders[1].send_to(b"x", (HOST, 998)).unwrap();
    assert!(is_silent(&service));

    host.run(|| {
        network
            .set_limited(&[ConnectionOwner::Foreign].into())
            .unwrap();
    });
    assert_eq!(open_all(1002), [4, 4, 0]);
}

#[test]
fn a_client_whose_replies_are_routed_elsewhere_is_reported_until_it_has_a_route() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    world.configure_guest();
    serve(&world);
    let [routed, link_local, stray] =
        [[192, 0, 2, 7], [169, 254, 7, 7], [192, 0, 2, 1]].map(Ipv4Addr::from);
    world.outside.sh(&format!(
        "for one in {routed} {link_local} {stray}; do ip address add $one/32 dev lo; done; ip link set lo up"
    ));
    let server = world.guest.run(|| UdpSocket::bind("0.0.0.0:7").unwrap());
    let reported = || {
        let found = world
            .host
            .run(|| lan::unreachable_client(&lan_address(ADDRESS)).unwrap());
        found.map(|client| (client.address, client.uplink))
    };
    let exchange = |source: Ipv4Addr| {
        let client = world.outside.run(|| UdpSocket::bind((source, 0)).unwrap());
        client.connect((ADDRESS, 7)).unwrap();
        client.send(b"x").unwrap();
        server.send_to(b"y", receive(&server).unwrap().1).unwrap();
        client
    };
    exchange(stray);
    for (routes, works) in [
        ("ip route del default".into(), false),
        (format!("ip route add {routed} via {OUTSIDE}"), true),
        (
            format!("ip link add wan up type veth; ip route replace {routed} dev wan"),
            false,
        ),
        (format!("ip route replace blackhole {routed}"), false),
        (format!("ip route replace {routed} via {OUTSIDE}"), true),
    ] {
        world.host.sh(&routes);
        assert!(receive(&exchange(OUTSIDE)).is_some());
        if works {
            assert!(receive(&exchange(routed)).is_some(), "{routes}");
        } else {
            until("the client is reported", || {
                exchange(link_local);
                assert!(is_silent(&exchange(routed)), "{routes}");
                reported()
            });
        }
        // Also after the client has given up.
        assert_eq!(
            reported(),
            (!works).then(|| (routed, "eth0".into())),
            "{routes}"
        );
    }
}
