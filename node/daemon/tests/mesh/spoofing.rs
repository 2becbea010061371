//! Anti-spoofing: which frames the kernel passes from a filtered tap to another port of its bridge.

use std::io::{Read, Write};
use std::net::Ipv6Addr;
use std::process::Command;
use std::time::{Duration, Instant};

use godwit_network::tap_filter::prevent_spoofing;
use godwit_testkit::{in_own_process_under, say_skipped};
use godwit_vmm::devices::virtio::net::{make_port, may_make_taps};

const MAC: [u8; 6] = [0x52, 0x54, 0x67, 0x77, 0, 5];
const OTHER_MAC: [u8; 6] = [0x52, 0x54, 0x67, 0x77, 0, 6];
const IP: [u8; 4] = [10, 86, 0, 5];
const GATEWAY: [u8; 4] = [10, 86, 0, 1];
const IP6: &str = "fd67:6f64:a56:5::9";
const OTHER_IP6: &str = "fd67:6f64:a56:6::9";
const GATEWAY6: &str = "fe80::67:aff:fe56:1";
const VIRTIO_HEADER: [u8; 10] = [0; 10];

/// The kinds of network on which a frame passes.
#[derive(Clone, Copy, PartialEq)]
enum Passes {
    Always,
    OnBridge,
    Never,
}

fn frame(source: [u8; 6], kind: u16, parts: &[&[u8]]) -> Vec<u8> {
    let kind = kind.to_be_bytes();
    [&[0xff; 6][..], &source, &kind, &parts.concat()].concat()
}

fn arp(mac: [u8; 6], ip: [u8; 4]) -> Vec<u8> {
    let header = [0, 1, 8, 0, 6, 4, 0, 2];
    frame(MAC, 0x0806, &[&header, &mac, &ip, &[0; 10]])
}

fn udp(from: [u8; 4], to: [u8; 4], port: u8) -> Vec<u8> {
    let header = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0, 0];
    let datagram = [0, 9, 0, port, 0, 8, 0, 0];
    frame(MAC, 0x0800, &[&header, &from, &to, &datagram])
}

fn icmp6(from: &str, kind: u8, target: &str) -> Vec<u8> {
    let [from, target] = [from, target].map(|text| text.parse::<Ipv6Addr>().unwrap().octets());
    let header = [0x60, 0, 0, 0, 0, 24, 58, 255];
    let message = [kind, 0, 0, 0, 0, 0, 0, 0];
    frame(MAC, 0x86dd, &[&header, &from, &target, &message, &target])
}

fn with(mut frame: Vec<u8>, offset: usize, byte: u8) -> Vec<u8> {
    frame[offset] = byte;
    frame
}

fn tagged(frame: &[u8]) -> Vec<u8> {
    [&frame[..12], &[0x81, 0, 0, 7], &frame[12..]].concat()
}

#[rustfmt::skip]
fn cases() -> Vec<(&'static str, Vec<u8>, Passes)> {
    use Passes::{Always, Never, OnBridge};
    vec![
        ("own address", udp(IP, GATEWAY, 53), Always),
        ("DHCP request", udp([0; 4], [255; 4], 67), Always),
        ("later fragment that looks like DHCP", with(udp(IP, GATEWAY, 68), 21, 1), Always),
        ("own ARP", arp(MAC, IP), Always),
        ("ARP probe", arp(MAC, [0; 4]), Always),
        ("own advertisement", icmp6(IP6, 136, IP6), Always),
        ("derived link-local address", icmp6("fe80::5054:67ff:fe77:5", 135, GATEWAY6), Always),
        ("random link-local address", icmp6("fe80::1:2:3:4", 136, "fe80::1:2:3:4"), Always),
        ("duplicate address detection", icmp6("::", 135, IP6), Always),
        ("multicast report", with(with(icmp6("::", 58, IP6), 20, 0), 21, 1), Always),
        ("neighbor's MAC", with(udp(IP, GATEWAY, 53), 11, 6), Never),
        ("neighbor's MAC in ARP", arp(OTHER_MAC, IP), Never),
        ("neighbor's MAC in tagged ARP", tagged(&arp(OTHER_MAC, IP)), Never),
        ("truncated ARP", arp(MAC, IP)[..24].to_vec(), Never),
        ("gateway's IP", udp(GATEWAY, IP, 53), OnBridge),
        ("gateway's IP in ARP", arp(MAC, GATEWAY), OnBridge),
        ("one VLAN tag", tagged(&arp(MAC, GATEWAY)), OnBridge),
        ("two VLAN tags", tagged(&tagged(&arp(MAC, GATEWAY))), OnBridge),
        ("no source", udp([0; 4], GATEWAY, 53), OnBridge),
        ("to loopback", udp(IP, [127, 0, 0, 1], 53), OnBridge),
        ("DHCP reply", udp(IP, [255; 4], 68), OnBridge),
        ("UDP behind IP options", with(udp(IP, GATEWAY, 53), 14, 0x46), OnBridge),
        ("neighbor's IPv6", icmp6(OTHER_IP6, 128, IP6), OnBridge),
        ("neighbor's link-local address", icmp6("fe80::5054:67ff:fe77:6", 135, IP6), OnBridge),
        ("advertisement for a neighbor", icmp6(IP6, 136, OTHER_IP6), OnBridge),
        ("advertisement for the gateway", icmp6(IP6, 136, GATEWAY6), OnBridge),
        ("router advertisement", icmp6("fe80::1", 134, IP6), OnBridge),
        ("redirect", icmp6("fe80::1", 137, IP6), OnBridge),
        ("discovery behind an extension header", with(icmp6(IP6, 58, IP6), 20, 60), OnBridge),
    ]
}

#[test]
fn a_tap_passes_only_frames_with_its_own_addresses() {
    let probe = Command::new("unshare").args(["-n", "ip", "-V"]).output();
    if may_make_taps().is_err() || !probe.is_ok_and(|output| output.status.success()) {
        return say_skipped("needs root, /dev/net/tun, unshare and ip");
    }
    if !in_own_process_under(&["unshare", "-n"]) {
        return;
    }
    let bridge = "link add br0 up type bridge mcast_snooping 0".split(' ');
    assert!(Command::new("ip").args(bridge).status().unwrap().success());
    // With br_netfilter, the bridge itself would drop these packets, which have no checksums.
    for tables in ["iptables", "ip6tables", "arptables"] {
        let _ = std::fs::write(format!("/proc/sys/net/bridge/bridge-nf-call-{tables}"), "0");
    }
    let mut neighbor = make_port("neighbor", "br0").unwrap();
    rustix::io::ioctl_fionbio(&neighbor, true).unwrap();
    // With many addresses, the program needs long jumps.
    let many = (100..115).chain([5]).map(|last| [10, 86, 0, last].into());
    for (name, addresses) in [
        ("nat", vec![IP.into()]),
        ("many", many.collect()),
        ("bridged", vec![]),
    ] {
        let mut tap = make_port(name, "br0").unwrap();
        prevent_spoofing(name, MAC, &addresses).unwrap();
        // Frames stay in order, so one that has not arrived before this RARP request was dropped.
        let end = frame(MAC, 0x8035, &[&[0; 46]]);
        for (case, sent, passes) in cases() {
            for frame in [&sent, &end] {
                tap.write_all(&[&VIRTIO_HEADER[..], frame].concat())
                    .unwrap();
            }
            let deadline = Instant::now() + Duration::from_secs(30);
            let (mut arrived, mut buffer) = (false, [0; 2048]);
            loop {
                assert!(Instant::now() < deadline, "{name}: RARP was dropped");
                match neighbor.read(&mut buffer) {
                    Ok(length) if buffer[..length].ends_with(&end) => break,
                    Ok(length) => arrived |= buffer[..length].ends_with(&sent),
                    Err(_) => std::thread::sleep(Duration::from_millis(1)),
                }
            }
            let expected =
                passes == Passes::Always || passes == Passes::OnBridge && addresses.is_empty();
            assert_eq!(arrived, expected, "{name}: {case}");
        }
    }
}
