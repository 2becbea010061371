//! Large packets over good and bad paths (MIG-99).

use std::collections::HashMap;
use std::sync::Arc;

use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::*;

/// Enables large packets however busy the machine is.
fn large() -> Tuning {
    tuned(|tuning| tuning.large_packets_within = Some(PATIENCE))
}

fn socket() -> Arc<UdpSocket> {
    let socket = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    enlarge_buffers(&socket, 8 << 20);
    socket.set_nonblocking(true).unwrap();
    Arc::new(UdpSocket::from_std(socket).unwrap())
}

/// Whether the datagram with this number and content reaches the target.
type Filter = fn(usize, &[u8]) -> bool;

/// Relays single datagrams, as a router with an MTU of 1,500 bytes would.
pub(super) async fn relay(outer: Arc<UdpSocket>, target: SocketAddr, passes: Filter) {
    let (mut flows, mut replies) = (HashMap::new(), JoinSet::new());
    let mut buffer = vec![0; 1 << 16];
    for number in 0..1_000_000 {
        let (length, from) = outer.recv_from(&mut buffer).await.unwrap();
        let inner = flows.entry(from).or_insert_with(|| {
            let inner = socket();
            let (back, outer) = (inner.clone(), outer.clone());
            replies.spawn(async move {
                let mut buffer = vec![0; 1 << 16];
                while let Ok(length) = back.recv(&mut buffer).await {
                    let _ = outer.send_to(&buffer[..length], from).await;
                }
            });
            inner
        });
        if length <= 1472 && passes(number, &buffer[..length]) {
            let _ = inner.send_to(&buffer[..length], target).await;
        }
    }
}

/// Transfers `each` bytes per stream through a relay, beginning with large packets.
async fn through(passes: Filter, each: usize) -> LinkStats {
    let (mut receiver, outer) = (receiver(large()), socket());
    let (dialer, address) = (dialer(&receiver, large()), outer.local_addr().unwrap());
    tokio::spawn(relay(outer, receiver.address(), passes));
    let (source, target) = open(&dialer, address, &mut receiver).await;
    assert_eq!(source.peer.stats().large_packet_connections, 1);
    transfer(source, target, each).await.0.stats()
}

#[tokio::test]
async fn large_packets_are_used_only_if_both_ends_support_them() {
    let within = |limit| tuned(|tuning| tuning.large_packets_within = limit);
    let (without, far) = (|| within(None), within(Some(Duration::ZERO)));
    for (source, target, expected) in [
        (large(), large(), 1),
        (large(), without(), 0),
        (without(), large(), 0),
        (far, large(), 0),
    ] {
        let (source, target, _receiver, _) = link_with(source, target).await;
        assert_eq!(source.peer.stats().large_packet_connections, expected);
        transfer(source, target, 1 << 20).await;
    }
}

#[tokio::test]
async fn large_packets_cross_a_router_with_a_smaller_mtu() {
    let stats = through(|_, _| true, 20_000).await;
    assert_eq!(stats.large_packet_connections, 1, "{stats:?}");
}

#[tokio::test]
async fn a_bad_path_returns_to_ordinary_packets_and_loses_nothing() {
    let paths: [Filter; 4] = [
        |number, _| number < 100 || number % 101 != 0,
        |number, _| number < 100 || number % 23 != 0,
        // The MTU shrinks.
        |number, datagram| number < 500 || datagram.len() < 1300,
        // A firewall drops fragments.
        |_, datagram| !datagram[1..].starts_with(b"GWF1"),
    ];
    for passes in paths {
        let stats = through(passes, 2 << 20).await;
        assert_eq!(stats.large_packet_connections, 0, "{stats:?}");
    }
}
