//! A guest's IPv6 connections to the outside, over the daemons of real nodes.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::Duration;

use super::Cluster;
use super::networks::{can_have_nat, until_all_have};
use super::sites::Site;
use crate::reach::{make_bridge, shell};
use crate::support::{PATIENCE, say_skipped};

const CARD: &str = "52:54:67:77:00:02";
const OUTSIDE: &str = "[2001:db8::1]:7";

/// Puts the card of the Linux that stands in for the guest on the bridge of a node, in the place of the guest's tap.
fn plug(from: Option<&Site>, to: &Site) {
    let take = format!("ip link set wire2 netns {}", to.keeper());
    match from {
        Some(site) => site.shell(&take),
        None => shell(&take),
    };
    to.shell(
        "for tap in $(ls /sys/class/net/godwit0/brif); do
             test $tap = godwit0-nodes || ip link set $tap down
         done
         ip link set wire2 master godwit0 up",
    );
}

#[test]
fn an_ipv6_connection_to_the_outside_goes_on_when_its_guest_moves() {
    if !can_have_nat() {
        return;
    }
    if !Path::new("/proc/sys/net/ipv6").exists() {
        return say_skipped("the kernel has no IPv6");
    }
    make_bridge();
    shell("ip address add 2001:db8::1/64 dev br0 nodad");
    let mut sites = Site::apart(3);
    let guest = sites.pop().unwrap();
    for (number, site) in (1..).zip(&sites) {
        site.shell(&format!(
            "ip address add 2001:db8::1{number}/64 dev br0 nodad
             ip route add default via 2001:db8::1
             cd /proc/sys/net/ipv6/conf
             test -e all/force_forwarding || echo 1 > all/forwarding"
        ));
    }
    let cluster = Cluster::at(sites);
    until_all_have(&cluster, "default");
    let card = format!("default,mac={CARD}");
    cluster.run(0, &format!("vm create web --memory 64M --net {card}"));
    let mut at = cluster.until_running(0, "web");

    let listener = TcpListener::bind(OUTSIDE).unwrap();
    let datagrams = UdpSocket::bind(OUTSIDE).unwrap();
    // The test guest has no IPv6. Another Linux has its card, asks for a router, and chooses addresses.
    shell("ip link set wire2 nomaster");
    guest.shell(&format!(
        "ip link delete br0
         cd /proc/sys/net/ipv6/conf/eth0
         echo 1 > accept_ra; echo 1 > autoconf; echo 2 > use_tempaddr
         ip link set eth0 down
         ip link set eth0 address {CARD} up"
    ));
    plug(None, &cluster.nodes[at].site);
    cluster.until("the guest has an address", |_| {
        let addresses = guest.shell("ip -6 address show dev eth0 temporary -tentative");
        addresses.contains("fd67:6f64:a56:2:")
    });

    thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        std::io::copy(&mut stream.try_clone().unwrap(), &mut stream)
    });
    let mut stream = guest.within(|| TcpStream::connect(OUTSIDE).unwrap());
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let socket = guest.within(|| UdpSocket::bind("[::]:0").unwrap());
    let wait = Duration::from_millis(100);
    datagrams.set_read_timeout(Some(wait)).unwrap();
    for turn in 0..3_u8 {
        if turn > 0 {
            let from = &cluster.nodes[at].site;
            at = 1 - at;
            cluster.migrate(0, "web", at);
            plug(Some(from), &cluster.nodes[at].site);
        }
        let sent = vec![turn; 100_000];
        stream.write_all(&sent).unwrap();
        let mut received = vec![0; sent.len()];
        let read = stream.read_exact(&mut received);
        read.unwrap_or_else(|error| panic!("after {turn} moves: {error}"));
        assert!(received == sent, "after {turn} moves");
        cluster.until("a datagram comes to the outside", |_| {
            let _ = socket.send_to(&[turn], OUTSIDE);
            let mut received = [0; 9];
            let length = datagrams.recv(&mut received).ok()?;
            (received[..length] == [turn]).then_some(())
        });
    }
}
