//! Links over several addresses of the target.

use std::net::IpAddr;
use std::sync::Arc;

use super::super::admission::{Ask, EXPORTER_BYTES, Purpose};
use super::super::call::{Called, Caller};
use super::super::config::Carries;
use super::super::dialer::exporter;
use super::super::stream::StreamKind;
use super::super::tag::TagKey;
use super::*;

/// Two addresses of this host.
const TWO: [&str; 2] = ["127.0.0.1:0", "127.0.0.2:0"];

fn receiver_at(texts: &[&str]) -> Receiver {
    bind(texts, Tuning::default()).unwrap()
}

/// An address that never answers, not even with an error.
fn silent() -> (std::net::UdpSocket, SocketAddr) {
    let socket = std::net::UdpSocket::bind("127.0.0.3:0").unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

fn is_spread(peer: &Peer, over: &[SocketAddr], at_least: u64) {
    let sent = peer.sent_by_address();
    let used: Vec<_> = sent.iter().map(|&(address, _)| address).collect();
    assert_eq!(used, over);
    assert!(sent.iter().all(|&(_, sent)| sent > at_least), "{sent:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_is_spread_over_all_addresses_and_messages_go_to_the_first() {
    let mut receiver = receiver_at(&TWO);
    assert_eq!(
        receiver.token().addresses(),
        receiver.addresses().as_slice(),
        "the token names them"
    );
    let dialer = dialer(&receiver, Tuning::default());
    let to = receiver.addresses().clone();
    let (mut source, mut target) = open(&dialer, to.clone(), &mut receiver).await;
    assert_eq!((source.bulk.len(), target.bulk.len()), (4, 4));
    assert_eq!(source.peer.address(), to.first());
    assert_eq!(source.peer.unreached(), []);
    round_trip(&mut source.control, &mut target.control, b"control").await;
    round_trip(&mut target.fault, &mut source.fault, b"fault").await;
    let (source, _target) = transfer(source, target, 1 << 20).await;
    // Two streams of 1 MiB each.
    is_spread(&source, to.as_slice(), 2 << 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_that_is_silent_is_told_and_done_without_wherever_it_stands() {
    for first in [true, false] {
        let mut receiver = receiver_at(&TWO[..1]);
        let (_kept, missing) = silent();
        let mut order = vec![receiver.address(), missing];
        if first {
            order.reverse();
        }
        let dialer = dialer(&receiver, Tuning::default());
        let to = Addresses::new(order).unwrap();
        let (source, target) = open(&dialer, to, &mut receiver).await;
        let [unreached] = source.peer.unreached() else {
            panic!("{:?}", source.peer.unreached());
        };
        assert_eq!(unreached.address, missing);
        assert!(
            unreached.why.contains("dead or unreachable"),
            "{unreached:?}"
        );
        let (source, _target) = transfer(source, target, 64 << 10).await;
        is_spread(&source, &[receiver.address()], 256 << 10);
    }
}

#[tokio::test]
async fn when_nobody_answers_each_address_is_told_with_its_reason() {
    let receiver = receiver_at(&TWO[..1]);
    let other = receiver_at(&TWO[1..]);
    let (_kept, missing) = silent();
    let to = Addresses::new(vec![missing, other.address()]).unwrap();
    let error = dialer(&receiver, Tuning::default())
        .open(to)
        .await
        .unwrap_err();
    let TransportError::Unreachable { addresses } = &error else {
        panic!("{error:?}");
    };
    let order: Vec<_> = addresses.iter().map(|one| one.address).collect();
    assert_eq!(order, [missing, other.address()]);
    assert!(addresses[1].why.contains("certificate"), "{error}");
}

#[tokio::test]
async fn more_addresses_than_streams_are_refused_by_name() {
    let receiver = receiver_at(&TWO);
    let tuning = tuned(|tuning| tuning.bulk_streams = 1);
    let to = receiver.addresses().clone();
    let error = dialer(&receiver, tuning).open(to).await.unwrap_err();
    let TransportError::Tuning { setting, value } = error else {
        panic!("{error:?}");
    };
    assert_eq!((setting, value), ("bulk_streams", 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_that_knows_of_one_address_grants_one_connection_for_bulk() {
    // As builds do that know only of one address.
    let mut receiver = receiver_at(&TWO[..1]);
    let dialer = dialer(&receiver, Tuning::default());
    // The source counts one socket with two names as two addresses.
    let IpAddr::V4(ip) = receiver.address().ip() else {
        panic!("an address of IPv4");
    };
    let mapped = SocketAddr::from((ip.to_ipv6_mapped(), receiver.address().port()));
    let to = Addresses::new(vec![receiver.address(), mapped]).unwrap();
    let (source, target) = open(&dialer, to, &mut receiver).await;
    assert_eq!(source.peer.shared.connections.len(), 2);
    let (source, _target) = transfer(source, target, 64 << 10).await;
    is_spread(&source, &[receiver.address()], 256 << 10);
}

#[tokio::test]
async fn a_link_is_cut_with_any_of_its_connections_and_made_again_over_what_answers() {
    let mut receiver = receiver_at(&TWO);
    let dialer = dialer(&receiver, Tuning::default());
    let to = receiver.addresses().clone();
    let (source, target) = open(&dialer, to.clone(), &mut receiver).await;
    let last = source.peer.shared.connections.last().unwrap();
    assert_eq!(last.remote_address(), to.as_slice()[1]);
    last.close(CloseCode::Internal.varint(), b"");
    for peer in [&source.peer, &target.peer] {
        ended(peer).await;
    }
    drop((source, target));
    let (_kept, missing) = silent();
    let fewer = Addresses::new(vec![missing, to.as_slice()[1]]).unwrap();
    let (source, target) = tokio::join!(dialer.resume(fewer), receiver.accept_resumed(PATIENCE));
    let (mut source, mut target) = (source.unwrap(), target.unwrap());
    assert_eq!(source.peer.address(), to.as_slice()[1]);
    round_trip(&mut source.control, &mut target.control, b"again").await;
}

/// A connection on which an ask was sent.
struct Asked {
    called: Called,
    /// Kept, because dropping it would reset the stream.
    _stream: (quinn::SendStream, quinn::RecvStream),
}

fn caller(token: &Token, identity: Arc<Identity>) -> Caller {
    Caller {
        target: token.target,
        identity,
        tuning: Tuning::default(),
        key: TagKey::new(token.secret()),
    }
}

/// Connects `caller` and sends `ask`, proven by the secret of `token`.
async fn ask(caller: &Caller, token: &Token, at: SocketAddr, ask: Ask) -> Asked {
    let called = caller.call(at, Carries::Bulk(None), &Arc::default()).await;
    let called = called.unwrap();
    let exported: [u8; EXPORTER_BYTES] = exporter(&called.connection).unwrap();
    let bytes = ask.encode(token.secret(), &exported, caller.identity.fingerprint());
    let (mut send, receive) = called.connection.open_bi().await.unwrap();
    send.write_all(&[StreamKind::Admission.byte()])
        .await
        .unwrap();
    send.write_all(&bytes).await.unwrap();
    Asked {
        called,
        _stream: (send, receive),
    }
}

async fn code_of(asked: Asked) -> CloseCode {
    let reason = timeout(PATIENCE, asked.called.connection.closed())
        .await
        .unwrap();
    match reason {
        quinn::ConnectionError::ApplicationClosed(close) => {
            CloseCode::from_number(close.error_code.into_inner())
        }
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_further_connection_of_anybody_else_is_refused_by_code_and_harms_nothing() {
    let mut receiver = receiver_at(&TWO);
    let token = receiver.token().clone();
    let dialer = dialer(&receiver, Tuning::default());
    let to = receiver.addresses().clone();
    let (source, target) = open(&dialer, to.clone(), &mut receiver).await;
    let stranger = caller(&token, Arc::new(Identity::generate().unwrap()));
    let join = Ask {
        purpose: Purpose::Open,
        index: 2,
        bulk_streams: 4,
        bulk_connections: 2,
    };
    let elsewhere = Token::generate(token.target, &[]).unwrap();
    for (secret, expected) in [
        // The secret of another migration, and the right secret with another certificate.
        (&elsewhere, CloseCode::BadToken),
        (&token, CloseCode::TokenUsed),
    ] {
        for &at in to.as_slice() {
            for purpose in [Purpose::Open, Purpose::Resume] {
                let ask = self::ask(&stranger, secret, at, Ask { purpose, ..join });
                assert_eq!(code_of(ask.await).await, expected);
            }
        }
    }
    transfer(source, target, 256 << 10).await;
}

#[tokio::test]
async fn a_link_that_was_begun_anew_takes_nothing_of_the_one_before() {
    let mut receiver = receiver_at(&TWO);
    let token = receiver.token().clone();
    let identity = Arc::new(Identity::generate().unwrap());
    let dialer = Dialer::known_as(identity.clone(), token.clone(), Tuning::default(), VERSIONS);
    let dialer = dialer.unwrap();
    let to = receiver.addresses().clone();
    drop(open(&dialer, to.clone(), &mut receiver).await);
    let caller = caller(&token, identity);
    // The same source connects again, and gives up half way.
    let begun = Ask {
        purpose: Purpose::Resume,
        index: 0,
        bulk_streams: 4,
        bulk_connections: 2,
    };
    let first = ask(&caller, &token, to.first(), begun).await;
    let second = ask(&caller, &token, to.first(), Ask { index: 1, ..begun }).await;
    // Wait until the target has accepted both, before the next ones come.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let (source, target) = tokio::join!(dialer.resume(to), receiver.accept_resumed(PATIENCE));
    let (mut source, mut target) = (source.unwrap(), target.unwrap());
    round_trip(&mut source.control, &mut target.control, b"anew").await;
    for old in [first, second] {
        assert_eq!(code_of(old).await, CloseCode::Protocol);
    }
}
