//! Bulk streams over TCP (MIG-100).

use tokio::net::{TcpListener, UdpSocket};

use super::*;

pub(in crate::transport) fn tcp() -> Tuning {
    Tuning {
        request_tcp: true,
        handshake_limit: PATIENCE,
        ..Tuning::default()
    }
}

#[tokio::test]
async fn a_link_uses_tcp_to_every_address_unless_it_is_resumed() {
    let mut receiver = bind(&["127.0.0.1:0", "127.0.0.2:0"], tcp()).unwrap();
    let (dialer, to) = (dialer(&receiver, tcp()), receiver.addresses().clone());
    // One address must use another port.
    let _occupied = TcpListener::bind(receiver.address()).await;
    let first = tokio::join!(dialer.open(to.clone()), receiver.accept(PATIENCE));
    let second = tokio::join!(dialer.resume(to), receiver.accept_resumed(PATIENCE));
    for ((source, target), uses_tcp) in [(first, true), (second, false)] {
        let (mut source, mut target) = (source.unwrap(), target.unwrap());
        assert_eq!(source.peer.tcp_fallback().is_none(), uses_tcp);
        round_trip(&mut target.fault, &mut source.fault, b"page").await;
        let (peer, _) = transfer(source, target, 1_000_003).await;
        let sent = peer.sent_by_address();
        assert!(sent[0].1 > 2_000_000 && sent[1].1 > 2_000_000, "{sent:?}");
        assert_eq!(
            peer.shared.connections[1].stats().udp_tx.bytes < 1_000_000,
            uses_tcp
        );
    }
}

#[tokio::test]
async fn a_path_without_tcp_falls_back_to_quic() {
    let (_silent, outer) = loop {
        let silent = TcpListener::bind(LOOPBACK).await.unwrap();
        if let Ok(outer) = UdpSocket::bind(silent.local_addr().unwrap()).await {
            break (silent, outer);
        }
    };
    // Not 127.0.0.1, so that no port of the target is reachable at the relay's IP address.
    let mut receiver = bind(&["127.0.0.2:0"], tcp()).unwrap();
    let dialer = dialer(&receiver, tuned(|tuning| tuning.request_tcp = true));
    let address = outer.local_addr().unwrap();
    tokio::spawn(large::relay(outer.into(), receiver.address(), |_, _| true));
    let (source, target) = open(&dialer, address, &mut receiver).await;
    let (peer, _) = transfer(source, target, 10_000).await;
    assert!(peer.tcp_fallback().unwrap().contains("cannot connect"));
}

#[tokio::test]
async fn an_unread_stream_stalls_and_ends_with_the_reason_of_its_link() {
    let impatient = Tuning {
        stall_limit: Duration::from_millis(500),
        ..tcp()
    };
    let (mut source, mut target, ..) = link_with(impatient, tcp()).await;
    let error = source.bulk[0].write(&vec![0; 16 << 20]).await.unwrap_err();
    assert!(matches!(error, TransportError::Stalled { .. }), "{error:?}");
    source.peer.close(CloseCode::Cancelled, "").await;
    drop(source);
    let error = target.bulk[1].read(&mut [0]).await.unwrap_err();
    assert_closed(&error, CloseCode::Cancelled);
}

#[tokio::test]
async fn a_cut_cable_and_the_cap_hold_pages_back() {
    let cable = Cable::default();
    let wired = || Tuning {
        cable: Some(cable.clone()),
        ..tcp()
    };
    let capped = Tuning {
        bandwidth_cap: Some(1 << 20),
        ..tcp()
    };
    let delay = Duration::from_millis(300);
    for (source, target) in [(wired(), tcp()), (tcp(), wired()), (capped, tcp())] {
        let (mut source, mut target, ..) = link_with(source, target).await;
        let (begin, sent, mut received) = (Instant::now(), pattern(0, 700_000), vec![0; 700_000]);
        cable.cut(Some(delay));
        let read = target.bulk[0].read_exact(&mut received, PATIENCE);
        tokio::try_join!(source.bulk[0].write(&sent), read).unwrap();
        assert!(sent == received && begin.elapsed() >= delay);
    }
}
