//! What guests get from a network: an address, names, and ways out and in.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use godwit_network::{mac, prefix6};
use godwit_testkit::TIMEOUT;
use socket2::{Domain, Socket, Type};
use tokio::io::AsyncWriteExt;
use tokio::runtime::Runtime;

use crate::world::{
    GUEST, HOST, Namespace, OUTSIDE, World, guest_address, say_skipped, served, web_port,
};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 86, 0, 1);
/// What the resolver outside answers to everything.
const ELSEWHERE: [u8; 4] = [198, 51, 100, 7];
/// How long to wait for a packet that must not arrive.
const SILENCE: Duration = Duration::from_millis(300);

/// A client's DHCP message.
pub(crate) fn message(card: [u8; 6], options: &[u8]) -> Vec<u8> {
    let mut message = vec![0; 240];
    message[..4].copy_from_slice(&[1, 1, 6, 0]);
    message[4..8].copy_from_slice(b"abcd");
    message[28..34].copy_from_slice(&card);
    message[236..].copy_from_slice(&[99, 130, 83, 99]);
    message.extend(options);
    message.push(255);
    message
}

/// The next datagram and its sender; `None` if none comes within [`TIMEOUT`].
pub(crate) fn receive(socket: &UdpSocket) -> Option<(Vec<u8>, SocketAddr)> {
    receive_within(TIMEOUT, socket)
}

/// Whether no datagram comes.
pub(crate) fn is_silent(socket: &UdpSocket) -> bool {
    receive_within(SILENCE, socket).is_none()
}

fn receive_within(wait: Duration, socket: &UdpSocket) -> Option<(Vec<u8>, SocketAddr)> {
    let (mut datagram, deadline) = ([0; 1500], Instant::now() + wait);
    loop {
        let left = deadline.checked_duration_since(Instant::now())?;
        socket.set_read_timeout(Some(left)).ok()?;
        match socket.recv_from(&mut datagram) {
            Ok((length, from)) => return Some((datagram[..length].to_vec(), from)),
            // A process that another test has started has ended.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => return None,
        }
    }
}

/// The socket of a DHCP client. A test keeps one: after it is closed, its port stays taken while another test starts a
/// process.
pub(crate) fn dhcp_client(guest: &Namespace, address: Ipv4Addr) -> UdpSocket {
    let socket = guest.run(|| Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap());
    socket.bind_device(Some(b"eth0")).unwrap();
    socket.set_broadcast(true).unwrap();
    let address = SocketAddr::from((address, 68));
    socket.bind(&address.into()).unwrap();
    socket.into()
}

/// Sends a DHCP message from a card, and returns the address that the answer gives, and its options.
pub(crate) fn dhcp(
    client: &UdpSocket,
    card: [u8; 6],
    options: &[u8],
) -> Option<(Ipv4Addr, Vec<u8>)> {
    let message = message(card, options);
    client.send_to(&message, (Ipv4Addr::BROADCAST, 67)).unwrap();
    let (answer, from) = receive(client)?;
    assert_eq!(from, SocketAddr::from((GATEWAY, 67)));
    assert_eq!(answer[4..8], *b"abcd");
    let address: [u8; 4] = answer[16..20].try_into().unwrap();
    Some((address.into(), answer[240..].to_vec()))
}

#[test]
fn a_guest_gets_its_address_and_a_stranger_none() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let client = dhcp_client(&world.guest, Ipv4Addr::UNSPECIFIED);
    let discover = [53, 1, 1];
    let (address, offer) = dhcp(&client, mac(GUEST), &discover).unwrap();
    assert_eq!(address, guest_address());
    assert_eq!(offer[..3], [53, 1, 2]);
    let mtu = [26, 2, 0x05, 0xaa];
    assert!(offer.windows(4).any(|option| option == mtu), "{offer:?}");

    let [a, b, c, d] = address.octets();
    let request = [53, 1, 3, 50, 4, a, b, c, d, 54, 4, 10, 86, 0, 1];
    let (address, ack) = dhcp(&client, mac(GUEST), &request).unwrap();
    assert_eq!(address, guest_address());
    assert_eq!(ack[..3], [53, 1, 5]);
    let (address, nak) = dhcp(&client, mac(GUEST), &[53, 1, 3, 50, 4, a, b, c, 9]).unwrap();
    assert!(address.is_unspecified());
    assert_eq!(nak[..3], [53, 1, 6]);
    let foreign = message(mac(GUEST + 1), &discover);
    client.send_to(&foreign, (Ipv4Addr::BROADCAST, 67)).unwrap();
    assert!(is_silent(&client));
}

#[test]
fn a_dhcp_reply_has_a_complete_checksum_and_a_search_domain() {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
    let Some(world) = World::new() else { return };
    let _network = world.open();
    // Like FreeBSD's client, a raw socket sees the packet without the kernel's offload flags.
    let (family, flags) = (AddressFamily::INET, SocketFlags::CLOEXEC);
    let raw = || socket_with(family, SocketType::RAW, flags, Some(ipproto::UDP));
    let raw = UdpSocket::from(world.guest.run(raw).unwrap());
    let client = dhcp_client(&world.guest, Ipv4Addr::UNSPECIFIED);
    let (_, options) = dhcp(&client, mac(GUEST), &[53, 1, 1]).unwrap();
    let search = b"\x77\x11\x06godwit\x08internal\0";
    assert!(options.windows(search.len()).any(|found| found == search));
    let mut packets = std::iter::from_fn(|| receive(&raw));
    let (packet, _) = packets.find(|(_, from)| from.ip() == GATEWAY).unwrap();
    let (ip, rest) = etherparse::Ipv4Header::from_slice(&packet).unwrap();
    let (udp, payload) = etherparse::UdpHeader::from_slice(rest).unwrap();
    assert_eq!(udp.checksum, udp.calc_checksum_ipv4(&ip, payload).unwrap());
}

#[test]
fn a_stock_client_configures_the_guest() {
    let Some(world) = World::new() else { return };
    let has_client = Command::new("busybox").args(["udhcpc", "--help"]).output();
    if !has_client.is_ok_and(|output| output.status.success()) {
        say_skipped("needs busybox with udhcpc");
        return;
    }
    let _network = world.open();
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("configure");
    // What distributions do in their scripts.
    let text = "#!/bin/sh -e
        [ $1 = bound ] || exit 0
        ip address add $ip/$mask dev $interface
        ip link set $interface mtu $mtu
        ip route add default via $router
        echo \"told: $dns $domain $hostname\"\n";
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    let script = script.display();
    let output = world.guest.sh(&format!(
        "busybox udhcpc -i eth0 -n -q -t 5 -T 1 -O mtu -x hostname:any -s {script} 2>&1"
    ));
    assert!(
        output.contains("told: 10.86.0.1 godwit.internal web"),
        "{output}"
    );
    let address = world.guest.sh("ip address show dev eth0");
    assert!(
        address.contains(&format!("{}/16", guest_address())),
        "{address}"
    );
    assert!(address.contains("mtu 1450"), "{address}");
    world.guest.sh("ip route get 192.0.2.1");
}

#[test]
fn a_guest_that_moves_renews_its_lease_at_the_new_host() {
    let (Some(world), Some(other)) = (World::new(), World::new()) else {
        return;
    };
    let _here = world.open();
    world.configure_guest();
    let client = dhcp_client(&world.guest, guest_address());
    let renew = || {
        let [a, b, c, d] = guest_address().octets();
        let mut message = message(mac(GUEST), &[53, 1, 3]);
        message[12..16].copy_from_slice(&[a, b, c, d]);
        client.send_to(&message, (GATEWAY, 67)).unwrap();
        receive(&client).unwrap().0
    };
    let before = renew();
    assert_eq!(before[240..243], [53, 1, 5]);
    let gateway = "ip neighbour show 10.86.0.1 | cut -d ' ' -f 1-5";
    let known = world.guest.sh(gateway);

    let _there = other.open();
    other.take(&world);
    assert_eq!(renew(), before);
    assert_eq!(world.guest.sh(gateway), known, "the gateway is the same");
}

/// A query for the IPv4 address of a name.
pub(crate) fn query(name: &str) -> Vec<u8> {
    let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(label.len() as u8);
        query.extend(label.as_bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    query
}

/// The outcome of an answer, and the address at its end, if it has one.
fn outcome(answer: &[u8]) -> (u8, Option<[u8; 4]>) {
    assert_eq!(answer[..2], [0x12, 0x34]);
    let address = answer.last_chunk().copied();
    (answer[3] & 0xf, address.filter(|_| answer[7] > 0))
}

pub(crate) fn ask_udp(server: IpAddr, query: &[u8]) -> Option<Vec<u8>> {
    let any = if server.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = UdpSocket::bind(any).unwrap();
    socket.send_to(query, (server, 53)).unwrap();
    receive(&socket).map(|(answer, _)| answer)
}

/// Asks the gateway for the address of a name, over UDP.
pub(crate) fn ask_gateway(from: &Namespace, name: &str) -> Option<Vec<u8>> {
    from.run(|| ask_udp(GATEWAY.into(), &query(name)))
}

fn ask_tcp(server: IpAddr, query: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect_timeout(&(server, 53).into(), TIMEOUT).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let length = (query.len() as u16).to_be_bytes();
    stream.write_all(&[&length, query].concat()).unwrap();
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer).unwrap();
    answer
}

/// A resolver that has the same answer to every query, over UDP.
fn resolver(outside: &Namespace) -> Runtime {
    let runtime = outside.runtime();
    let socket = outside.run(|| UdpSocket::bind((OUTSIDE, 53)).unwrap());
    socket.set_nonblocking(true).unwrap();
    runtime.spawn(async move {
        let socket = tokio::net::UdpSocket::from_std(socket).unwrap();
        let mut message = [0; 1500];
        loop {
            let (length, from) = socket.recv_from(&mut message).await.unwrap();
            let mut answer = message[..length].to_vec();
            answer[2..8].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 1]);
            answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4]);
            answer.extend(ELSEWHERE);
            // Somebody's guess comes first.
            let mut guess = answer.clone();
            guess[0] ^= 1;
            socket.send_to(&guess, from).await.unwrap();
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    runtime
}

#[test]
fn a_guest_resolves_guests_and_everything_else() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    world.configure_guest();
    let resolver = resolver(&world.outside);
    let own = guest_address().octets();
    let gateway = IpAddr::from(GATEWAY);
    world.guest.run(|| {
        for (name, expected) in [
            ("web", (0, Some(own))),
            ("WEB.godwit.internal", (0, Some(own))),
            ("db.godwit.internal", (3, None)),
            ("godwit.internal", (0, None)),
            ("db", (0, Some(ELSEWHERE))),
            ("www.example.org", (0, Some(ELSEWHERE))),
        ] {
            let answer = ask_udp(gateway, &query(name)).unwrap();
            assert_eq!(outcome(&answer), expected, "{name}");
        }
        assert_eq!(outcome(&ask_tcp(gateway, &query("web"))), (0, Some(own)));
    });
    drop(resolver);
    world.guest.run(|| {
        // Nobody listens outside any more: the guest is told so.
        let answer = ask_udp(gateway, &query("www.example.org")).unwrap();
        assert_eq!(outcome(&answer), (2, None));
        let answer = ask_tcp(gateway, &query("www.example.org"));
        assert_eq!(outcome(&answer), (2, None));
    });
    // The server is for guests alone.
    route_by_host(&world, "10.86.0.0/16");
    let stranger = world.outside.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    stranger.send_to(&query("web"), (GATEWAY, 53)).unwrap();
    assert!(is_silent(&stranger));
}

#[test]
fn a_guest_has_names_and_a_way_out_by_ipv6() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let own = prefix6(guest_address());
    world.guest.sh(&format!(
        "ip address add {own}7/64 dev eth0 nodad
         ip route add fd67:6f64:a56::/48 dev eth0
         ip route add default via fe80::67:aff:fe56:1 dev eth0"
    ));
    let names = "fd67:6f64:a56::1".parse().unwrap();
    let answer = world.guest.run(|| ask_udp(names, &query("web")).unwrap());
    assert_eq!(outcome(&answer), (0, Some(guest_address().octets())));

    let can_forward = "test -e /proc/sys/net/ipv6/conf/eth0/force_forwarding";
    if !world.host.try_sh(can_forward).0 {
        say_skipped("part of this test: the kernel has no per-interface IPv6 forwarding");
        return;
    }
    let outside = "[2001:db8::2]:7000".parse().unwrap();
    let _server = tell(&world.outside, outside);
    assert_eq!(told(&world.guest, outside).unwrap(), "2001:db8::10");
}

/// Has the server outside send its packets for `block` to the host.
fn route_by_host(world: &World, block: &str) {
    let script = format!("ip route add {block} via {HOST}");
    world.outside.sh(&script);
}

/// A server that tells each client its address.
pub(crate) fn tell(place: &Namespace, address: SocketAddr) -> Runtime {
    let runtime = place.runtime();
    let listener = place.run(|| TcpListener::bind(address).unwrap());
    listener.set_nonblocking(true).unwrap();
    runtime.spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        loop {
            let (mut stream, client) = listener.accept().await.unwrap();
            let text = client.ip().to_string();
            stream.write_all(text.as_bytes()).await.unwrap();
        }
    });
    runtime
}

/// What the server at this address tells; `None` if it is not reached.
pub(crate) fn told(client: &Namespace, address: SocketAddr) -> Option<String> {
    client.run(|| {
        let mut stream = TcpStream::connect_timeout(&address, TIMEOUT).ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        Some(text)
    })
}

/// Whether a connection to this address is rejected or gets no response.
pub(crate) fn is_blocked(client: &Namespace, address: SocketAddr) -> bool {
    client.run(|| TcpStream::connect_timeout(&address, SILENCE).is_err())
}

#[test]
fn a_guest_reaches_the_outside_and_is_reached_by_published_ports_alone() {
    let Some(world) = World::new() else { return };
    let (network, _servers, _runtime) = world.open();
    world.configure_guest();
    let server: SocketAddr = (OUTSIDE, 7000).into();
    let _server = tell(&world.outside, server);
    assert_eq!(told(&world.guest, server).unwrap(), HOST.to_string());

    let inside = SocketAddr::from((guest_address(), 80));
    let _web = tell(&world.guest, inside);
    let published = SocketAddr::from((HOST, 8080));
    assert!(is_blocked(&world.outside, published));
    let publish = || network.publish(&served(&[web_port()])).unwrap();
    assert!(world.host.run(publish).is_empty());
    let neighbour = world.neighbour();
    // The guest sees who comes, but for neighbours and the host's loopback address.
    for (client, address, expected) in [
        (&world.outside, published, OUTSIDE),
        (&world.host, published, HOST),
        (&world.host, ([127, 0, 0, 1], 8080).into(), GATEWAY),
        (&neighbour, published, GATEWAY),
    ] {
        let seen = told(client, address);
        assert_eq!(seen, Some(expected.to_string()), "{address}");
    }
    route_by_host(&world, "10.86.0.0/16");
    assert!(is_blocked(&world.outside, inside), "not published");

    // Where bridges do not ask the firewall, a guest reaches its own port as well.
    let setting = "/proc/sys/net/bridge/bridge-nf-call-iptables";
    world
        .host
        .sh(&format!("test ! -e {setting} || echo 0 > {setting}"));
    for client in [&neighbour, &world.guest] {
        assert_eq!(told(client, published), Some(GATEWAY.to_string()));
    }
}

#[test]
fn guests_reach_the_host_s_other_networks_and_nobody_else_does() {
    let Some(world) = World::new() else { return };
    let other = world.other_network();
    let network = world.open();
    world.configure_guest();
    let server = SocketAddr::from(([192, 0, 2, 9], 7000));
    let _server = tell(&other, server);
    assert_eq!(told(&world.guest, server).unwrap(), "192.0.2.1");

    route_by_host(&world, "192.0.2.0/24");
    assert!(is_blocked(&world.outside, server));
    // It is the table that stops them.
    world.host.sh("nft flush chain inet godwit forwarded");
    assert_eq!(told(&world.outside, server).unwrap(), OUTSIDE.to_string());
    drop(network);
}

#[test]
fn the_gateway_names_an_address_only_to_those_who_may_know_it() {
    let Some(world) = World::new() else { return };
    let _network = world.open();
    let askers = [6, crate::world::STRANGER.octets()[3].into()]
        .map(|number| world.host.attach(godwit_network::BRIDGE, number));
    let mut reverse = query("5.0.86.10.in-addr.arpa");
    let kind = reverse.len() - 3;
    reverse[kind] = 12;
    let [known, hidden] = askers.map(|at| at.run(|| ask_udp(GATEWAY.into(), &reverse)).unwrap());
    assert!(
        known.ends_with(b"\x03web\x06godwit\x08internal\0"),
        "{known:?}"
    );
    assert_eq!(outcome(&hidden), (3, None));
}
