//! Cards on real taps, in a network namespace.

use super::*;

#[test]
fn a_tap_that_is_taken_or_of_another_kind_is_refused_and_let_go_with_the_card() {
    in_private_network(|| {
        let card = Net::open(&tap_config("gw0", 1)).unwrap();
        let error = Net::open(&tap_config("gw0", 1)).err().unwrap();
        assert!(matches!(error, NetError::Busy { .. }), "{error}");
        drop(card);
        let card = Net::open(&tap_config("gw0", 1)).unwrap();
        let error = Net::open(&tap_config("gw0", 2)).err().unwrap();
        assert!(
            matches!(error, NetError::Kind { .. } | NetError::Busy { .. }),
            "{error}"
        );
        drop(card);
        let error = Net::open(&tap_config("lo", 1)).err().unwrap();
        assert!(matches!(error, NetError::Kind { .. }), "{error}");
        assert!(ip("tuntap add gw1 mode tap multi_queue"));
        let error = Net::open(&tap_config("gw1", 1)).err().unwrap();
        assert!(matches!(error, NetError::Kind { .. }), "{error}");
        Net::open(&tap_config("gw1", 4)).unwrap();
    });
}

const HOST: [u8; 4] = [10, 99, 0, 1];
const GUEST: [u8; 4] = [10, 99, 0, 2];

pub(super) const HOST_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

/// Sets up the host's end of `gw0` so that it sends nothing by itself.
pub(super) fn configure_host() {
    // The file is missing on a host without IPv6.
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/gw0/disable_ipv6", "1");
    for command in [
        "link set gw0 address 02:00:00:00:00:01 up",
        "addr add 10.99.0.1/24 dev gw0",
        "neigh add 10.99.0.2 lladdr 02:00:00:00:00:07 dev gw0",
    ] {
        assert!(ip(command), "{command}");
    }
}

/// An Ethernet frame with a UDP datagram; checksums left zero, which UDP over IPv4 allows.
pub(super) fn udp_frame(to: [u8; 6], payload: &[u8], port: u16) -> Vec<u8> {
    let header = [7, port, 8 + payload.len() as u16, 0].map(u16::to_be_bytes);
    ip_frame(to, 17, &[header.as_flattened(), payload].concat())
}

/// An Ethernet frame with an IPv4 packet from the guest to the host.
pub(super) fn ip_frame(to: [u8; 6], protocol: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.extend(to);
    frame.extend(MAC);
    frame.extend([8, 0]);
    let total = (20 + payload.len()) as u16;
    let mut header = vec![0x45, 0];
    header.extend(total.to_be_bytes());
    header.extend([0, 0, 0, 0, 64, protocol, 0, 0]);
    header.extend(GUEST);
    header.extend(HOST);
    let sum: u32 = header
        .chunks(2)
        .map(|c| u32::from(u16::from_be_bytes([c[0], c[1]])))
        .sum();
    let sum = !((sum & 0xffff) + (sum >> 16)) as u16;
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    frame.extend(header);
    frame.extend(payload);
    frame
}

#[test]
fn a_driver_is_told_the_largest_packet_of_its_network() {
    in_private_network(|| {
        assert!(ip("tuntap add gw0 mode tap"));
        assert!(ip("link set gw0 mtu 1450"));
        let told = |config: &NetConfig| {
            let card = Net::open(config).unwrap();
            assert!(config::has(card.features(), VIRTIO_NET_F_MTU));
            let mut mtu = [0; 2];
            card.read_config(10, &mut mtu);
            u16::from_le_bytes(mtu)
        };
        let by_tap = tap_config("gw0", 1);
        assert_eq!(told(&by_tap), 1450);
        let by_bridge = NetConfig {
            mtu: Some(1400),
            ..by_tap
        };
        assert_eq!(told(&by_bridge), 1400);
    });
}

#[test]
fn datagrams_pass_a_real_tap_both_ways() {
    in_private_network(|| {
        let all = MERGEABLE | config::OFFLOADS;
        let device = Net::open(&tap_config("gw0", 1)).unwrap();
        assert_eq!(device.features() & all, all);
        let mut rig = Rig::new(device, all);
        assert!(ip("addr add 10.99.0.1/24 dev gw0"));
        assert!(ip("link set gw0 mtu 9000 up"));
        assert!(ip("neigh add 10.99.0.2 lladdr 02:00:00:00:00:07 dev gw0"));
        let link = shown("-o link show gw0");
        let address = link.split("link/ether ").nth(1).unwrap();
        let mut host_mac = [0; 6];
        for (byte, hex) in host_mac.iter_mut().zip(address[..17].split(':')) {
            *byte = u8::from_str_radix(hex, 16).unwrap();
        }
        let socket = UdpSocket::bind("10.99.0.1:0").unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let port = socket.local_addr().unwrap().port();
        rig.post_receive(200, 1536);
        for len in [1usize, 100, 1472, 8000] {
            let payload = frame(len, len);
            rig.send(&packet(&udp_frame(host_mac, &payload, port)));
            let mut seen = vec![0; 10_000];
            let (n, from) = socket.recv_from(&mut seen).unwrap();
            assert_eq!(from.to_string(), "10.99.0.2:7");
            assert!(seen[..n] == payload, "to the host, {len}");
            socket.send_to(&payload, "10.99.0.2:7").unwrap();
            // The host's network stack may send frames of its own in between.
            let received = (0..50).find_map(|_| {
                let (frame, count) = rig.receive();
                rig.post_receive(count.into(), 1536);
                (frame.len() > 42 && frame[23] == 17 && frame[30..34] == GUEST).then_some(frame)
            });
            assert!(received.unwrap()[42..] == payload, "to the guest, {len}");
        }
        assert_eq!(rig.device.handle().counters().rx_dropped.get(), 0);
        assert_eq!(rig.device.handle().counters().tx_dropped.get(), 0);
    });
}
