//! Guests on different hosts, in network namespaces.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used)] // clippy does not recognise helpers of tests as tests

mod forwarder;
#[path = "../../../network/tests/network/namespace.rs"]
mod namespace;
mod spoofing;
mod takeover;
mod world;

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use godwit_network::Range;
use namespace::Namespace;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use world::{OUTSIDE, OUTSIDE6, World, has_ipv6, host_address, host_address6};

const PATIENCE: Duration = Duration::from_secs(10);

/// A server that repeats what it receives. It ends with the test.
fn echo(place: &Namespace, address: impl Into<SocketAddr>) {
    let address = address.into();
    let listener = place.run(|| TcpListener::bind(address).unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            thread::spawn(move || std::io::copy(&mut stream.try_clone().unwrap(), &mut stream));
        }
    });
}

/// A connection to such a server.
fn connect(place: &Namespace, address: impl Into<SocketAddr>) -> TcpStream {
    let address = address.into();
    let stream = place.run(|| TcpStream::connect_timeout(&address, PATIENCE).unwrap());
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// Sends so many bytes and waits until they are back.
fn exchange(stream: &mut TcpStream, length: usize, when: &str) {
    let sent: Vec<u8> = (0..length).map(|at| (at / 7) as u8).collect();
    let mut writer = stream.try_clone().unwrap();
    thread::scope(|scope| {
        scope.spawn(|| writer.write_all(&sent).unwrap());
        let mut received = vec![0; length];
        let read = stream.read_exact(&mut received);
        read.unwrap_or_else(|error| panic!("{when}: {error}"));
        assert!(received == sent, "{when}: it was changed on its way");
    });
}

#[test]
fn guests_on_different_hosts_reach_each_other() {
    let Some(mut world) = World::new(2) else {
        return;
    };
    let (one, two) = (world.guest(5, 0), world.guest(6, 1));
    let (one, two) = (&world.guests[one], &world.guests[two]);
    echo(&two.place, (two.address, 7));
    let mut stream = connect(&one.place, (two.address, 7));
    assert_eq!(stream.peer_addr().unwrap().ip(), IpAddr::from(two.address));
    exchange(&mut stream, 20 << 20, "from guest to guest");
    // Hosts reach guests of others too.
    let mut stream = connect(&world.hosts[0].place, (two.address, 7));
    exchange(&mut stream, 1 << 20, "from host to guest");
}

/// A UDP datagram in a frame, with the header of a tap.
fn datagram(addresses: [[u8; 6]; 2], from: Ipv4Addr, to: Ipv4Addr, text: &[u8]) -> Vec<u8> {
    let length = text.len() as u16 + 8;
    let mut packet = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, 17, 0, 0];
    packet[2..4].copy_from_slice(&(length + 20).to_be_bytes());
    packet.extend([from.octets(), to.octets()].concat());
    let words = packet
        .chunks(2)
        .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
    let sum: u32 = words.sum();
    let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
    packet[10..12].copy_from_slice(&sum.to_be_bytes());
    let ports = [7_u16, 7, length, 0].map(u16::to_be_bytes).concat();
    let frame = [&addresses.concat()[..], &[8, 0], &packet, &ports, text];
    [&[0; 10], &frame.concat()[..]].concat()
}

#[test]
fn a_node_gets_in_what_its_own_guests_send_and_nothing_else() {
    let Some(mut world) = World::new(3) else {
        return;
    };
    let [web, db, sly] = [(5, 0), (6, 1), (7, 2)].map(|(number, host)| world.guest(number, host));
    let [web, db, sly] = [web, db, sly].map(|guest| &world.guests[guest]);
    let [one, _, three] = [0, 1, 2].map(|host| world.hosts[host].address());
    let mac = |address: Ipv4Addr| {
        let [a, b, c, d] = address.octets();
        [0x02, 0x67, a, b, c, d]
    };
    let socket = db.place.run(|| UdpSocket::bind((db.address, 7)).unwrap());
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let (from, to) = (world.hosts[2].id, world.hosts[1].forwarder.mesh());
    let gateway = Range::DEFAULT.gateway();
    for (source, address, is_good) in [
        (sly.mac, web.address, false),
        (web.mac, web.address, false),
        (web.mac, sly.address, false),
        (mac(three), OUTSIDE, false),
        (mac(three), web.address, false),
        (mac(three), gateway, false),
        (mac(one), one, false),
        (mac(gateway), gateway, false),
        (sly.mac, sly.address, true),
        (mac(three), three, true),
    ] {
        let text: &[u8] = if is_good { b"good" } else { b"bad" };
        let mut frame = datagram([db.mac, source], address, db.address, text);
        to.receive(from, &mut frame);
        if is_good {
            // The bad ones would have come before.
            let mut received = [0; 9];
            let (length, sender) = socket.recv_from(&mut received).unwrap();
            assert_eq!(received[..length], *text, "{sender}");
            assert_eq!(sender.ip(), IpAddr::from(address));
        }
    }
}

#[test]
fn connections_go_on_when_their_guest_moves() {
    let Some(mut world) = World::new(3) else {
        return;
    };
    let (web, db) = (world.guest(5, 0), world.guest(6, 1));
    let has_ipv6 = has_ipv6();
    if !has_ipv6 {
        godwit_testkit::skipped!("needs IPv6");
    }
    let families = |older: Ipv4Addr, newer: Ipv6Addr| {
        let newer = has_ipv6.then_some(IpAddr::from(newer));
        [IpAddr::from(older)].into_iter().chain(newer)
    };
    let own = |guest: usize| {
        let guest = &world.guests[guest];
        families(guest.address, guest.address6).collect::<Vec<_>>()
    };
    let (of_web, of_db) = (own(web), own(db));
    let outside: Vec<_> = families(OUTSIDE, OUTSIDE6).collect();
    let hosts: Vec<_> = families(host_address(0), host_address6(0)).collect();
    world.hosts[0].publish(&of_web);
    let mut streams = Vec::new();
    for (index, port) in (0..of_web.len()).zip(8080..) {
        let address = of_web[index];
        echo(&world.outside, (outside[index], 7));
        echo(&world.guests[web].place, (address, 7));
        echo(&world.guests[db].place, (of_db[index], 7));
        let (guest, other) = (&world.guests[web].place, &world.guests[db].place);
        let host = &world.hosts[0].place;
        let published = (hosts[index], port);
        for (way, stream) in [
            ("out", connect(guest, (outside[index], 7))),
            ("to a published port", connect(&world.outside, published)),
            ("to a guest", connect(guest, (of_db[index], 7))),
            ("from its host", connect(host, (address, 7))),
            ("from a guest", connect(other, (address, 7))),
        ] {
            streams.push((format!("{way}, from or to {address}"), stream));
        }
    }
    for (turn, to) in [1, 2, 0, 2, 1, 0].into_iter().enumerate() {
        world.move_guest(web, to);
        for (way, stream) in &mut streams {
            let when = format!("{way}, after move {turn} to host {to}");
            exchange(stream, 300, &when);
            exchange(stream, 1 << 20, &when);
        }
        // New ones begin where the guest is now.
        for address in &outside {
            let stream = connect(&world.guests[web].place, (*address, 7));
            streams.push((format!("out to {address}, from later on"), stream));
        }
    }
}

#[test]
fn an_ipv6_connection_goes_on_at_a_host_without_a_way_out() {
    let Some(mut world) = World::new(2) else {
        return;
    };
    if !has_ipv6() {
        return godwit_testkit::skipped!("needs IPv6");
    }
    let web = world.guest(5, 0);
    echo(&world.outside, (OUTSIDE6, 7));
    let mut stream = connect(&world.guests[web].place, (OUTSIDE6, 7));
    let there = &world.hosts[1];
    there.place.sh("ip -6 address flush dev eth0 scope global
        ip -6 route flush default");
    there.open();
    world.move_guest(web, 1);
    // The guest is told of its new router.
    world.hosts[1].config.mtu = 1400;
    world.hosts[1].open();
    world.guests[web].place.sh("cd /proc/sys/net/ipv6/conf/eth0
        for i in $(seq 100); do [ $(cat mtu) = 1400 ] && exit; sleep 0.1; done
        exit 1");
    exchange(&mut stream, 1 << 20, "after the move");
    let route = world.guests[web].place.sh("ip -6 route show default");
    assert!(route.contains("fe80::67:aff:fe56:1"), "{route}");
}

/// Sends a message with a number until one with the same number is back.
fn reach(socket: &UdpSocket, to: impl Into<SocketAddr>, kind: u8, number: u8) {
    let (to, deadline) = (to.into(), Instant::now() + PATIENCE);
    let wait = Some(Duration::from_millis(100));
    socket.set_read_timeout(wait).unwrap();
    loop {
        assert!(Instant::now() < deadline, "no answer {number} from {to}");
        // As an echo request (RFC 4443, section 4.1), whose other fields the kernel fills in.
        let _ = socket.send_to(&[kind, 0, 0, 0, 0, 0, 0, 0, number], to);
        let mut answer = [0; 64];
        if matches!(socket.recv(&mut answer), Ok(9) if answer[8] == number) {
            return;
        }
    }
}

#[test]
fn datagrams_and_pings_leave_by_the_node_where_the_guest_is() {
    let Some(mut world) = World::new(2) else {
        return;
    };
    let web = world.guest(5, 0);
    let guest = &world.guests[web].place;
    guest.sh("echo 0 0 > /proc/sys/net/ipv4/ping_group_range");
    let (older, newer) = (IpAddr::from(OUTSIDE), IpAddr::from(OUTSIDE6));
    let mut sockets = Vec::new();
    for (address, any, family, protocol, kind) in [
        (older, "0.0.0.0:0", AddressFamily::INET, ipproto::ICMP, 8),
        (newer, "[::]:0", AddressFamily::INET6, ipproto::ICMPV6, 128),
    ] {
        if address.is_ipv6() && !has_ipv6() {
            godwit_testkit::skipped!("needs IPv6");
            continue;
        }
        let server = world.outside.run(|| UdpSocket::bind((address, 7)).unwrap());
        thread::spawn(move || {
            let mut message = [0; 64];
            while let Ok((length, from)) = server.recv_from(&mut message) {
                let _ = server.send_to(&message[..length], from);
            }
        });
        let (datagrams, pings) = guest.run(|| {
            let flags = SocketFlags::CLOEXEC;
            let pings = socket_with(family, SocketType::DGRAM, flags, Some(protocol)).unwrap();
            (UdpSocket::bind(any).unwrap(), UdpSocket::from(pings))
        });
        sockets.push((datagrams, SocketAddr::from((address, 7)), kind));
        sockets.push((pings, SocketAddr::from((address, 0)), kind));
    }
    for (number, to) in (1..).zip([1, 0, 1]) {
        for (socket, server, kind) in &sockets {
            reach(socket, *server, *kind, number);
        }
        world.move_guest(web, to);
    }
    for (socket, server, kind) in &sockets {
        reach(socket, *server, *kind, 0);
    }
}
