//! What the host has after a network is opened, opened again, refused and closed.

use std::net::{SocketAddr, SocketAddrV6, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use godwit_network::{Config, FirewallWatch, NatNetwork, NetworkError, Obstacle};
use godwit_testkit::until;
use socket2::{Domain, Socket, Type};

use crate::world::{HOST, OUTSIDE, Web, World, guest_address, publish, served, web_port};

/// All that a network may change.
const STATE: &str = "ip -o link show; ip rule show; ip -6 rule show; ip route show table all | grep -v fe80 || true; ip address show dev eth0 scope global; nft list ruleset
    cat /proc/sys/net/ipv4/conf/*/forwarding /proc/sys/net/ipv6/conf/*/forwarding
    cat /proc/sys/net/ipv6/conf/*/force_forwarding 2>/dev/null || true";

/// Runs `script` on the host, after which the network must fail to open, and change nothing.
fn refused_after(world: &World, script: &str) -> NetworkError {
    world.host.sh(script);
    let before = world.host.sh(STATE);
    let error = world.open_network().unwrap_err();
    assert_eq!(world.host.sh(STATE), before);
    error
}

#[test]
fn a_network_is_opened_twice_and_leaves_nothing() {
    let Some(world) = World::new() else { return };
    let before = world.host.sh(STATE);
    let first = world.host.run(|| {
        let network = NatNetwork::open(world.config()).unwrap();
        assert!(network.warnings().is_empty(), "{:?}", network.warnings());
        assert!(network.publish(&served(&[web_port()])).unwrap().is_empty());
        network
    });
    drop(first);
    let opened = world.host.sh(STATE);
    assert!(opened.contains("godwit0"));
    assert!(opened.contains(&format!("tcp . 8080 : {} . 80", guest_address())));
    let link = world.host.sh("ip link show godwit0");
    assert!(link.contains("mtu 1450"), "as the network's: {link}");

    world.open_network().unwrap();
    assert_eq!(world.host.sh(STATE), opened);
    let close = || NatNetwork::close(&world.config()).unwrap();
    world.host.run(close);
    assert_eq!(world.host.sh(STATE), before);
}

#[test]
fn the_host_keeps_a_default_route_from_a_router_advertisement() {
    let Some(world) = World::new() else { return };
    let accept_ra = "/proc/sys/net/ipv6/conf/eth0/accept_ra";
    let (host, outside) = (&world.host, &world.outside);
    host.sh(&format!("ip -6 route delete default; echo 1 > {accept_ra}"));
    outside.sh("ip address add fe80::2/64 dev eth0 nodad");
    let index = outside.sh("cat /sys/class/net/eth0/ifindex");
    let all_nodes = "ff02::1".parse().unwrap();
    let all_nodes = SocketAddrV6::new(all_nodes, 0, 0, index.trim().parse().unwrap());
    // RFC 4861, section 4.2: a router with a lifetime of 2048 s. The kernel adds the checksum.
    let advertisement = [134, 0, 0, 0, 64, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let protocol = Some(socket2::Protocol::ICMPV6);
    let router = outside.run(|| Socket::new(Domain::IPV6, Type::RAW, protocol).unwrap());
    router.set_multicast_hops_v6(255).unwrap();
    let has_route = || host.sh("ip -6 route show default").contains("proto ra");
    until("the host accepts router advertisements", || {
        // Sending fails until the link is up.
        let _ = router.send_to(&advertisement, &all_nodes.into());

        has_route()
    });

    world.open_network().unwrap();
    assert!(has_route());
    let settings = format!("cat {accept_ra} /proc/sys/net/ipv6/conf/godwit0/forwarding");
    assert_eq!(host.sh(&settings), "1\n1\n");
}

#[test]
fn a_firewall_reload_is_detected_and_the_forwarding_guard_is_restored() {
    let Some(world) = World::new() else { return };
    let (host, config) = (&world.host, world.config());
    let _other = world.other_network();
    // The administrator lets `lan` forward, so only `eth0` is guarded.
    host.sh(
        "echo 0 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv4/conf/lan/forwarding",
    );
    let open = || world.open_network().unwrap();
    let lacks_table = || host.run(|| NatNetwork::lacks_table(&config).unwrap());
    let guarded = || host.sh("nft list set inet godwit godwit_guarded4");
    assert!(open().has_new_table());
    world.plug("godwit0");
    let before = guarded();
    assert!(
        before.contains("eth0") && !before.contains("lan"),
        "{before}"
    );

    let watch = host.run(|| FirewallWatch::open().unwrap());
    assert!(!open().has_new_table() && !lacks_table());
    assert!(
        !watch.saw_deletion(),
        "the network's own changes are no reload"
    );
    host.sh("nft flush ruleset");
    assert!(watch.saw_deletion() && !watch.saw_deletion());
    assert!(lacks_table());
    assert!(open().has_new_table());
    assert_eq!(guarded(), before);
    host.sh("nft flush table inet godwit");
    assert!(lacks_table() && open().has_new_table() && !lacks_table());

    host.sh("nft flush ruleset");
    host.run(|| NatNetwork::close(&config).unwrap());
    let forwarding = "cd /proc/sys/net/ipv4/conf; cat eth0/forwarding lan/forwarding";
    assert_eq!(host.sh(forwarding), "0\n1\n");
    assert!(!host.sh("ip link show godwit0").contains("guards"));
}

#[test]
fn a_bridge_with_a_tap_stays_and_is_taken_up_again() {
    let Some(world) = World::new() else { return };
    world.host.run(|| {
        NatNetwork::open(world.config()).unwrap();
        world.plug("godwit0");
        assert!(!NatNetwork::close_unused(&world.config()).unwrap());
        NatNetwork::close(&world.config()).unwrap();
        let left = world
            .host
            .sh("nft list ruleset; ip link show master godwit0");
        assert!(left.contains("tap0") && !left.contains("table"), "{left}");
        NatNetwork::open(world.config()).unwrap();
    });
}

#[test]
fn what_fails_halfway_leaves_nothing() {
    let Some(world) = World::new() else { return };
    // The table can be written, and then the bridge cannot be created.
    let error = refused_after(&world, "ip link property add dev eth0 altname godwit0");
    assert!(matches!(&error, NetworkError::Refused { .. }), "{error}");
}

#[test]
fn a_host_without_ipv6_has_the_network_by_ipv4() {
    let Some(world) = World::new() else { return };
    world.host.sh("cd /proc/sys/net/ipv6/conf
        echo 1 > all/disable_ipv6
        echo 1 > default/disable_ipv6");
    let (network, servers, _runtime) = world.open();
    assert!(network.warnings().is_empty(), "{:?}", network.warnings());
    world.configure_guest();
    let server = SocketAddr::from((OUTSIDE, 7000));
    let _server = world.outside.run(|| TcpListener::bind(server).unwrap());
    let wait = Duration::from_secs(10);
    let connect = || TcpStream::connect_timeout(&server, wait).unwrap();
    world.guest.run(connect);
    drop(servers);
    world.host.sh("ip link delete tap0");
    let close = || NatNetwork::close_unused(&world.config()).unwrap();
    assert!(world.host.run(close));
    let left = world.host.sh(STATE);
    assert!(!left.contains("godwit"), "{left}");
}

#[test]
fn servers_are_right_until_the_host_changes() {
    let Some(world) = World::new() else { return };
    let (network, servers, runtime) = world.open();
    assert!(!network.is_served_by(&servers), "a new bridge has none");
    let again = || world.open_network().unwrap();
    assert!(again().is_served_by(&servers));
    let smaller = || {
        NatNetwork::open(Config {
            mtu: 1400,
            ..world.config()
        })
        .unwrap()
    };
    assert!(!world.host.run(smaller).is_served_by(&servers));
    assert!(again().is_served_by(&servers), "as it was");
    let way_out = world.host.sh("ip -6 route show default");
    world.host.sh("ip -6 route delete default");
    assert!(!again().is_served_by(&servers), "no way out by IPv6");
    world.host.sh(&format!("ip -6 route add {way_out}"));
    assert!(again().is_served_by(&servers));
    // Others can take their place at once.
    drop(servers);
    let servers = world.host.run(|| {
        let _in_runtime = runtime.enter();
        again().serve(Arc::new(Web))
    });
    assert!(servers.failures().is_empty(), "{:?}", servers.failures());

    drop(servers);
    // Beside a server that listens everywhere, queries are redirected to another port.
    let (_other, servers) = world.host.run(|| {
        let _in_runtime = runtime.enter();
        // The runtime closes the sockets of what was dropped a moment later.
        let bind = || std::net::UdpSocket::bind("0.0.0.0:53");
        (
            until("the port is free", bind),
            again().serve(Arc::new(Web)),
        )
    });
    assert!(servers.failures().is_empty(), "{:?}", servers.failures());
    world.configure_guest();
    assert!(crate::guests::ask_gateway(&world.guest, "web").is_some());
}

#[test]
fn a_range_that_the_host_uses_is_refused_with_a_free_one() {
    let Some(world) = World::new() else { return };
    for (script, interface) in [
        ("ip address add 10.86.3.1/24 dev eth0", "eth0"),
        (
            "ip address flush dev eth0 to 10.86.0.0/16; ip route add 10.86.0.0/17 dev eth0",
            "eth0",
        ),
        (
            "ip route delete 10.86.0.0/17; ip route add blackhole 10.86.0.0/16",
            "blackhole",
        ),
    ] {
        let error = refused_after(&world, script);
        assert!(matches!(&error, NetworkError::Overlap { .. }), "{error}");
        let text = error.coded().to_string();
        assert!(text.contains(interface), "{text}");
        assert!(text.contains("--bridge"), "{text}");
    }
    // A VPN's wider route loses to the bridge's.
    world
        .host
        .sh("ip route delete 10.86.0.0/16; ip route add 10.0.0.0/8 dev eth0");
    assert!(world.open_network().unwrap().impairments().is_empty());
    world.host.sh("ip route add 10.86.7.0/24 dev eth0");
    let impaired = world.open_network().unwrap();
    assert!(
        matches!(impaired.impairments(), [one] if !one.is_down && one.text.contains("10.86.7.0/24"))
    );
}

#[test]
fn two_clusters_share_a_host_but_no_names() {
    let Some(world) = World::new() else { return };
    let before = world.host.sh(STATE);
    let mut other = world.config();
    other.owner = "another-cluster".into();
    other.range = "10.87.0.0/16".parse().unwrap();
    world.host.run(|| {
        NatNetwork::open(world.config()).unwrap();
        let refusal = |config: &Config| NatNetwork::open(config.clone()).unwrap_err().to_string();
        let taken = |part| format!("{part} already exists and belongs to this-cluster");
        assert_eq!(refusal(&other), taken("interface godwit0"));
        other.bridge = "godwit1".into();
        assert_eq!(refusal(&other), taken("firewall table godwit"));
        other.table = "godwit1".into();
        NatNetwork::open(other.clone()).unwrap();
        NatNetwork::close(&world.config()).unwrap();
        let forwarding = "cat /proc/sys/net/ipv4/conf/eth0/forwarding";
        assert_eq!(world.host.sh(forwarding), "1\n", "the second needs it");
        assert!(NatNetwork::close_unused(&other).unwrap());
    });
    assert_eq!(world.host.sh(STATE), before);
}

#[test]
fn what_belongs_to_other_programs_is_left_alone() {
    let Some(world) = World::new() else { return };
    for (make, remove) in [
        ("ip link add godwit0 type bridge", "ip link delete godwit0"),
        ("nft add table inet godwit", "nft delete table inet godwit"),
    ] {
        let error = refused_after(&world, make);
        assert!(error.to_string().ends_with("another program"), "{error}");
        world.host.sh(remove);
    }
}

#[test]
fn a_firewall_that_drops_is_told_until_it_lets_the_bridge_pass() {
    let Some(world) = World::new() else { return };
    world.host.sh("nft 'add table ip filter
        add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }'");
    let warnings = || world.open_network().unwrap().warnings().to_vec();
    let found = warnings();
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(
        found[0].contains("iptables -I FORWARD -i godwit0"),
        "{found:?}"
    );
    world
        .host
        .sh("nft insert rule ip filter FORWARD iifname godwit0 accept");
    assert!(warnings().is_empty());
}

#[test]
fn ports_that_the_host_uses_stay_the_host_s() {
    let Some(world) = World::new() else { return };
    world.host.run(|| {
        let _ssh = std::net::TcpListener::bind((HOST, 22)).unwrap();
        let network = NatNetwork::open(world.config()).unwrap();
        let port = |text| publish(text, guest_address());
        let six = publish("[::]:80:5", "fd00::5".parse::<std::net::IpAddr>().unwrap());
        let all = [
            port("22:5"),
            port("22:5/udp"),
            port("21-23/udp"),
            six,
            port("192.0.2.99:81"),
        ];
        let left_out = network.publish(&served(&all)).unwrap();
        let expected = [
            ((0, Obstacle::Host), 22),
            ((2, Obstacle::Entry(1)), 22),
            ((4, Obstacle::NoAddress), 81),
        ];
        assert_eq!(
            left_out,
            expected.map(|(key, port)| (key, vec![port])).into()
        );
        let map = world.host.sh("nft list map inet godwit published4");
        assert!(map.contains("udp . 22") && !map.contains("tcp"), "{map}");
        let map = world.host.sh("nft list map inet godwit published6");
        assert!(map.contains("tcp . 80 : fd00::5 . 5"), "{map}");
        assert!(network.publish(&served(&[])).unwrap().is_empty());
        let map = world.host.sh("nft list map inet godwit published4");
        assert!(!map.contains("elements"), "{map}");
    });
}
