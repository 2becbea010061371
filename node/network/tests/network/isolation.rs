//! Host isolation. The daemon has the test of anti-spoofing, which needs a real tap.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};

use godwit_network::tap_filter::{isolate_from_host, prevent_spoofing};
use godwit_network::{Range, mac, prefix6};

use crate::guests::{
    ask_udp, dhcp, dhcp_client, is_blocked, is_silent, query, receive, tell, told,
};
use crate::world::{GUEST, HOST, OUTSIDE, World, guest_address};

#[test]
fn an_isolated_guest_reaches_only_dhcp_and_dns_on_its_host() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    world
        .host
        .run(|| prevent_spoofing("tap0", mac(GUEST), &[guest_address()]).unwrap());
    world.configure_guest();
    let prefix = prefix6(guest_address());
    world
        .guest
        .sh(&format!("ip address add {prefix}9/48 dev eth0 nodad"));
    let neighbor = world.neighbour();
    let any = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 22));
    let _servers = [&world.host, &world.outside, &world.guest, &neighbor].map(|at| tell(at, any));
    let gateway = Range::DEFAULT.gateway();
    let host: [SocketAddr; 3] = [
        (gateway, 22).into(),
        (HOST, 22).into(),
        (Range::DEFAULT.gateway6(), 22).into(),
    ];
    let reached = host.map(|address| told(&world.guest, address).is_some());
    assert_eq!(reached, [true; 3]);

    world.host.run(|| isolate_from_host("tap0").unwrap());
    let blocked = host.map(|address| is_blocked(&world.guest, address));
    assert_eq!(blocked, [true; 3]);
    assert!(told(&neighbor, host[0]).is_some());
    assert!(told(&world.host, (guest_address(), 22).into()).is_some());
    assert!(told(&world.guest, (OUTSIDE, 22).into()).is_some());
    assert!(told(&world.guest, ([10, 86, 0, 6], 22).into()).is_some());
    world.guest.sh("ip neighbour flush all");
    for server in [host[0].ip(), host[2].ip()] {
        assert!(world.guest.run(|| ask_udp(server, &query("web"))).is_some());
    }
    world.guest.sh("ip -4 address flush dev eth0");
    let client = dhcp_client(&world.guest, [0; 4].into());
    assert!(dhcp(&client, mac(GUEST), &[53, 1, 1]).is_some());
}

#[test]
fn a_frame_that_bypasses_the_bridge_does_not_bypass_isolation() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    world.configure_guest();
    let (host, guest) = (&world.host, &world.guest);
    host.sh("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter");
    guest.sh("ip neighbour replace 10.86.0.1 lladdr 01:80:c2:00:00:0e dev eth0");
    let [service, client] =
        [host, guest].map(|at| at.run(|| UdpSocket::bind("0.0.0.0:111").unwrap()));
    let send = || client.send_to(b"hello", "10.86.0.1:111").unwrap();
    send();
    assert!(receive(&service).is_some());
    world.host.run(|| isolate_from_host("tap0").unwrap());
    send();
    assert!(is_silent(&service));
}
