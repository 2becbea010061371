use super::*;
use crate::devices::serial::test_port as port;
use crate::testing::read;
use godwit_testkit::until;
use std::time::Instant;

const TIMEOUT: Duration = Duration::from_secs(20);

fn client(hub: &Hub) -> UnixStream {
    let (near, far) = UnixStream::pair().unwrap();
    far.set_read_timeout(Some(TIMEOUT)).unwrap();
    hub.attach(near);
    far
}

/// Whether the hub closes the connection before it sends anything more.
fn is_over(mut client: UnixStream) -> bool {
    match client.read_exact(&mut [0]) {
        Ok(()) => false,
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => true,
        Err(error) => panic!("{error}"),
    }
}

fn expect(client: &mut UnixStream, bytes: &[u8]) {
    let mut got = vec![0; bytes.len()];
    client.read_exact(&mut got).unwrap();
    assert_eq!(got, bytes);
}

#[test]
fn output_that_woke_nobody_reaches_the_first_client() {
    for is_attached in [false, true] {
        let mut sink = HubSink::new().unwrap();
        sink.0.waiting().is_unwatched = true;
        sink.write(b"early\n");
        assert!(sink.0.wake.read().is_err());
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("console");
        let hub = Hub::spawn(&sink, Some(UnixListener::bind(&path).unwrap()), None).unwrap();
        let mut first = if is_attached {
            client(&hub)
        } else {
            UnixStream::connect(&path).unwrap()
        };
        first.set_read_timeout(Some(TIMEOUT)).unwrap();
        expect(&mut first, b"early\n");
        sink.write(b"$");
        expect(&mut first, b"$");
    }
}

#[test]
fn every_client_gets_the_output_and_a_new_one_what_was_before_it() {
    let mut sink = HubSink::new().unwrap();
    sink.write(b"early ");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("console");
    let listener = UnixListener::bind(&path).unwrap();
    let hub = Hub::spawn(&sink, Some(listener), None).unwrap();
    let mut first = UnixStream::connect(&path).unwrap();
    first.set_read_timeout(Some(TIMEOUT)).unwrap();
    expect(&mut first, b"early ");
    let mut second = client(&hub);
    expect(&mut second, b"early ");
    sink.write(b"both");
    expect(&mut first, b"both");
    expect(&mut second, b"both");
    drop(first);
    for n in 0..100u8 {
        sink.write(&[n]);
        expect(&mut second, &[n]);
    }
    assert_eq!(sink.lost(), 0);
    drop(hub);
    assert!(is_over(second), "the hub hangs up");
}

#[test]
fn a_client_that_does_not_read_loses_output_and_stalls_nobody() {
    let mut sink = HubSink::new().unwrap();
    let hub = Hub::spawn(&sink, None, None).unwrap();
    let mut slow = client(&hub);
    let mut good = client(&hub);
    let line = [b'x'; 1024];
    let start = Instant::now();
    // Far more than a socket and a backlog can hold, at the speed of the client that reads.
    for _ in 0..2048 {
        sink.write(&line);
        expect(&mut good, &line);
        assert!(start.elapsed() < TIMEOUT);
    }
    assert!(sink.lost() > 0);
    let mut rest = vec![0; BACKLOG];
    slow.read_exact(&mut rest).unwrap();
    assert!(rest.iter().all(|b| *b == b'x'));
}

#[test]
fn input_of_clients_reaches_a_full_port_in_order() {
    let (serial, pio, ..) = port();
    let sink = HubSink::new().unwrap();
    let hub = Hub::spawn(&sink, None, Some(serial.clone())).unwrap();
    let mut typist = client(&hub);
    let sent: Vec<u8> = (0..3000u32).map(|n| (n % 251) as u8).collect();
    typist.write_all(&sent).unwrap();
    let mut got = Vec::new();
    let start = Instant::now();
    while got.len() < sent.len() {
        assert!(start.elapsed() < TIMEOUT, "only {} bytes came", got.len());
        match read::<1>(&pio, 0x3fd)[0] & 1 {
            0 => std::thread::yield_now(),
            _ => got.extend(read::<1>(&pio, 0x3f8)),
        }
    }
    assert_eq!(got, sent);
}

#[test]
fn output_without_a_hub_is_bounded() {
    let mut sink = HubSink::new().unwrap();
    sink.write(&vec![0; OUTBOX + 5]);
    assert_eq!(sink.lost(), 5);
}

#[test]
fn too_many_clients_are_turned_away() {
    let mut sink = HubSink::new().unwrap();
    sink.write(b"!");
    let hub = Hub::spawn(&sink, None, None).unwrap();
    let mut admitted: Vec<UnixStream> = (0..MAX_CLIENTS)
        .map(|_| {
            let mut one = client(&hub);
            expect(&mut one, b"!");
            one
        })
        .collect();
    assert!(is_over(client(&hub)));
    admitted.pop();
    // The hub notices only after a moment that a client has left.
    until("another client is admitted", || !is_over(client(&hub)));
}

#[test]
fn a_session_learns_what_was_accepted_after_a_reconnect_and_at_the_handover() {
    let (serial, ..) = port();
    let mut sink = HubSink::new().unwrap();
    let hub = Hub::spawn(&sink, None, Some(serial.clone())).unwrap();
    let attach = || {
        let (near, far) = UnixStream::pair().unwrap();
        far.set_read_timeout(Some(TIMEOUT)).unwrap();
        hub.attach_session(near, 7);
        far
    };
    let mut first = attach();
    expect(&mut first, &ConsoleEvent::Started.encode());
    first.write_all(b"a").unwrap();
    expect(&mut first, &ConsoleEvent::Accepted(1).encode());
    serial.pause();
    first.write_all(b"b").unwrap();
    let mut second = attach();
    expect(&mut second, &ConsoleEvent::Accepted(1).encode());
    second.write_all(b"b").unwrap();
    sink.write(b"$");
    hub.hand_over();
    expect(&mut second, &ConsoleEvent::Output(0, b"$").encode());
    expect(&mut second, &ConsoleEvent::HandedOver(&[]).encode());
    // The VM is revived, and must not get the input that was held.
    serial.resume();
    let mut third = attach();
    expect(&mut third, &ConsoleEvent::Accepted(1).encode());
    expect(&mut third, &ConsoleEvent::Output(0, b"$").encode());
    third.write_all(b"b").unwrap();
    expect(&mut third, &ConsoleEvent::Accepted(2).encode());
}
