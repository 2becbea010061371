//! The loops of connections for bulk, and the port that they share at a target (MIG-97).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::net::UdpSocket;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::super::port::max_loops;
use super::super::tag::TagKey;
use super::*;
use crate::ports::Threads;

/// Counts the threads that run.
#[derive(Debug, Default)]
struct Counted(AtomicUsize);

impl Threads for Counted {
    fn enter(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn leave(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    fn let_guests_go_first(&self, _: bool) {}
}

impl Counted {
    async fn becomes(&self, count: usize) {
        let deadline = Instant::now() + PATIENCE;
        while self.0.load(Ordering::Relaxed) != count {
            assert!(Instant::now() < deadline, "{self:?}, not {count}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}

fn with_three_loops() -> (Tuning, Arc<Counted>) {
    let threads = Arc::new(Counted::default());
    let tuning = Tuning {
        bulk_connections: 3,
        threads: Some(threads.clone()),
        ..Tuning::default()
    };
    (tuning, threads)
}

/// The number of other threads than this one that serve these runtimes.
async fn threads_of(runtimes: Vec<Handle>) -> usize {
    let name = || format!("{:?}", std::thread::current().id());
    let mut all = BTreeSet::new();
    for runtime in runtimes {
        all.insert(runtime.spawn(async move { name() }).await.unwrap());
    }
    all.remove(&name());
    all.len()
}

async fn loops_of(source: &SourceLink, target: &TargetLink) -> [usize; 2] {
    let sending = source.bulk.iter().map(|bulk| bulk.runtime().clone());
    let receiving = target.bulk.iter().map(|bulk| bulk.runtime().clone());
    let sending = threads_of(sending.collect()).await;
    [sending, threads_of(receiving.collect()).await]
}

#[tokio::test]
async fn each_connection_for_bulk_has_a_thread_at_both_ends_which_goes_with_the_link() {
    let (tuning, threads) = with_three_loops();
    let (source, target, receiver, _) = link_with(tuning.clone(), tuning).await;
    assert_eq!(loops_of(&source, &target).await, [3, 3]);
    threads.becomes(6).await;
    let peers = transfer(source, target, 1 << 20).await;
    let (address, invitation) = (receiver.address(), Invitation::default());
    let second = Receiver::bind(address, invitation, Tuning::default(), VERSIONS);
    assert!(matches!(second, Err(TransportError::Bind { .. })));
    drop(peers);
    threads.becomes(0).await;
}

#[tokio::test]
async fn bulk_does_not_need_the_listeners_thread_at_any_address_of_a_wildcard() {
    for (wildcard, at) in [
        ("0.0.0.0:0", "127.0.0.2"),
        ("[::]:0", "127.0.0.2"),
        ("[::]:0", "::1"),
    ] {
        if wildcard.starts_with('[') && std::net::UdpSocket::bind("[::1]:0").is_err() {
            return godwit_testkit::skipped!("there is no IPv6");
        }
        let tuning = tuned(|tuning| tuning.dead_after = PATIENCE);
        let mut receiver = bind(&[wildcard], tuning.clone()).unwrap();
        let dialer = dialer(&receiver, tuning);
        let to = SocketAddr::new(at.parse().unwrap(), receiver.address().port());
        let (mut source, mut target) = open(&dialer, to, &mut receiver).await;
        let (mut sender, mut reader) = (source.bulk.remove(0), target.bulk.remove(0));
        let (told, arrived) = std::sync::mpsc::channel();
        sender.runtime().clone().spawn(async move {
            sender.write(&pattern(0, 1 << 20)).await.unwrap();
            sender.finish(PATIENCE).await
        });
        reader.runtime().clone().spawn(async move {
            let mut bytes = vec![0; 1 << 20];
            reader.read_exact(&mut bytes, PATIENCE).await.unwrap();
            told.send(bytes)
        });
        // This blocks the only thread that the listener has.
        let bytes = arrived.recv_timeout(PATIENCE / 2);
        assert!(bytes == Ok(pattern(0, 1 << 20)), "{wildcard} at {at}");
    }
}

#[tokio::test]
async fn a_source_that_knows_no_tags_is_served_by_the_listener() {
    let (tuning, threads) = with_three_loops();
    let mut receiver = receiver(tuning);
    let dialer = dialer(&receiver, Tuning::default()).with_ids_like_any_other();
    let (source, target) = open(&dialer, receiver.address(), &mut receiver).await;
    assert_eq!(loops_of(&source, &target).await[1], 0);
    threads.becomes(0).await;
    transfer(source, target, 1 << 20).await;
}

/// Gives all connections one address towards `target`, and another one after `moves_after` datagrams.
async fn translate(outer: UdpSocket, target: SocketAddr, moves_after: usize) {
    let mut inner = UdpSocket::bind(LOOPBACK).await.unwrap();
    let (mut sources, mut count) = (BTreeSet::new(), 0);
    let (mut there, mut back) = (vec![0; 65_536], vec![0; 65_536]);
    loop {
        tokio::select! {
            Ok((length, from)) = outer.recv_from(&mut there) => {
                sources.insert(from);
                count += 1;
                if count == moves_after {
                    inner = UdpSocket::bind(LOOPBACK).await.unwrap();
                }
                let _ = inner.send_to(&there[..length], target).await;
            }
            // A source ignores what belongs to the connection of another socket.
            Ok(length) = inner.recv(&mut back) => for source in &sources {
                let _ = outer.send_to(&back[..length], source).await;
            }
        }
    }
}

#[tokio::test]
async fn loops_get_their_packets_behind_a_translation_that_merges_and_changes_addresses() {
    let (tuning, _) = with_three_loops();
    let mut receiver = receiver(tuning.clone());
    let dialer = dialer(&receiver, tuning);
    let outer = UdpSocket::bind(LOOPBACK).await.unwrap();
    let address = outer.local_addr().unwrap();
    let mut translating = JoinSet::new();
    translating.spawn(translate(outer, receiver.address(), 200));
    let (source, target) = open(&dialer, address, &mut receiver).await;
    assert_eq!(loops_of(&source, &target).await, [3, 3]);
    let before = target.peer.sent_by_address();
    let (_source, target) = transfer(source, target, 1 << 20).await;
    let after = target.sent_by_address();
    assert!(after.iter().any(|(at, _)| *at != before[0].0), "{after:?}");
}

#[tokio::test]
async fn first_packets_start_few_threads_and_a_source_that_gets_none_still_arrives() {
    let (mut tuning, threads) = with_three_loops();
    tuning.handshake_limit = PATIENCE;
    let limit = max_loops(&tuning);
    let mut receiver = receiver(tuning);
    let (key, address) = (TagKey::new(receiver.token().secret()), receiver.address());
    let socket = UdpSocket::bind(LOOPBACK).await.unwrap();
    for _ in 0..4 * limit {
        let id = key.first_id();
        let first = [&[0xc0, 0, 0, 0, 1, id.len() as u8], &*id].concat();
        socket.send_to(&first, address).await.unwrap();
    }
    threads.becomes(limit).await;
    let dialer = dialer(&receiver, Tuning::default());
    let (source, target) = open(&dialer, address, &mut receiver).await;
    transfer(source, target, 1 << 20).await;
    assert_eq!(threads.0.load(Ordering::Relaxed), limit);
}

#[tokio::test]
async fn a_link_can_have_64_streams() {
    let tuning = Tuning {
        bulk_streams: 64,
        bulk_connections: 24,
        handshake_limit: PATIENCE,
        ..Tuning::default()
    };
    let (mut source, mut target, ..) = link_with(tuning.clone(), tuning).await;
    for number in 0..64 {
        let (index, mut found) = (usize::from(number), [0]);
        source.bulk[index].write(&[number]).await.unwrap();
        target.bulk[index]
            .read_exact(&mut found, PATIENCE)
            .await
            .unwrap();
        assert_eq!(found, [number]);
    }
}
