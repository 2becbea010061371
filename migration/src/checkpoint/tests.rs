//! The stream over a real link, with a guest that the test writes to.

use std::sync::Arc;
use std::time::Duration;

use godwit_proto::migrate::Mode;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::sender::STAGING_PAGES;
use super::*;
use crate::fake_memory::Ram;
use crate::fault::Side;
use crate::ports::GuestMemory;
use crate::sim::orders::offer;
use crate::transport::tests::link_with;

const WAIT: Duration = Duration::from_secs(60);

fn noise(bytes: usize) -> Vec<u8> {
    (0..bytes / 8)
        .flat_map(|at| xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes()).to_le_bytes())
        .collect()
}

#[test]
fn a_standby_has_exactly_the_last_whole_checkpoint() {
    let runtime = Runtime::new().unwrap();
    let (mut source, mut target, _listener, _) =
        runtime.block_on(link_with(tuning(WAIT), tuning(WAIT)));
    let pages = STAGING_PAGES + 100;
    let (ram, copy, offer) = (Ram::new(pages), Ram::new(pages), offer(Mode::Hybrid, false));
    let stall = Arc::new(());
    let stalls = Arc::downgrade(&stall);
    let dirty = DirtyPages::start(
        ram.clone(),
        pages,
        Box::new(move || Box::new(stall.clone())),
    );
    let sent = source.bulk[0].written().clone();
    let mut sender =
        CheckpointSender::new(&offer, ram.clone(), dirty.unwrap(), source.bulk.remove(0));
    let mut receiver = CheckpointReceiver::new(&offer, copy.clone(), target.bulk.remove(0));
    let mut complete = |sender: &mut CheckpointSender, number, state: &[u8]| {
        sender.send(state).unwrap();
        sender.commit(number).unwrap();
        assert_eq!(runtime.block_on(receiver.receive()), Ok(Some(number)));
        receiver.apply().unwrap();
        assert!(receiver.state() == state);
    };
    ram.write(3, &[9]).unwrap();
    sender.seed(None).unwrap();

    let mut state = noise(20_000);
    for number in 1..=5 {
        let before = sent.bytes();
        state[9000] = number;
        ram.write(7, &[number]).unwrap();
        sender.capture().unwrap();
        ram.write(7, &[99]).unwrap();
        complete(&mut sender, number.into(), &state);
        assert_eq!((copy.byte(3), copy.byte(7)), (9, number));
        assert!(
            number < 3 || sent.bytes() - before < 300,
            "only changes are sent"
        );
    }

    // The guest writes between the early copy and the pause. Page 7 is hot.
    ram.write(100, &vec![1; 200 * PAGE_BYTES]).unwrap();
    sender.prepare().unwrap();
    assert_eq!(Vec::from_iter(ram.dirty.lock().unwrap().runs()), [(7, 1)]);
    ram.write(110, &[2]).unwrap();
    sender.prepare().unwrap();
    ram.write(400, &[3]).unwrap();
    sender.capture().unwrap();
    let paused = ram.bytes.lock().unwrap()[..500 * PAGE_BYTES].to_vec();
    ram.write(120, &[99]).unwrap();
    complete(&mut sender, 6, &state);
    assert!(copy.bytes.lock().unwrap().starts_with(&paused));

    // More than the staging buffers hold.
    ram.write_zeros(0, pages).unwrap();
    ram.write(pages - 1, &[6]).unwrap();
    std::thread::sleep(DirtyPages::POLL_INTERVAL);
    assert_eq!((sender.poll(), stalls.strong_count()), (Ok(true), 2));
    sender.prepare().unwrap();
    assert_eq!(stalls.strong_count(), 2);
    ram.write_zeros(10, pages - 11).unwrap();
    sender.capture().unwrap();
    assert_eq!(stalls.strong_count(), 1);
    ram.write(pages - 1, &[99]).unwrap();
    complete(&mut sender, 7, b"whole");
    assert_eq!((copy.byte(3), copy.byte(pages - 1)), (0, 6));

    // The primary dies within a checkpoint.
    ram.write(0, &noise(100_000)).unwrap();
    sender.capture().unwrap();
    sender.send(b"partial").unwrap();
    drop(sender);
    assert_eq!(runtime.block_on(receiver.receive()), Ok(None));
    assert_eq!((copy.byte(3), copy.byte(pages - 1)), (0, 6));
    assert_eq!(receiver.state(), b"whole");
}

#[tokio::test]
async fn invalid_segments_are_rejected() {
    let cases = [
        (header(9, 0, 0).to_vec(), "unknown"),
        (
            header(PAGES, MAX_CHECKPOINT_BYTES + 1, 0).to_vec(),
            "too large",
        ),
        (header(COMMIT, STATE_BYTES + 1, 1).to_vec(), "too large"),
        (
            [header(PAGES, 0, 0), header(SEED, 0, 0)].concat(),
            "outside a checkpoint",
        ),
        (
            [header(SEED, HEADER_BYTES, 0), [0; HEADER_BYTES]].concat(),
            "truncated",
        ),
    ];
    for (bytes, reason) in cases {
        let (mut source, mut target, _listener, _) = link_with(tuning(WAIT), tuning(WAIT)).await;
        let offer = offer(Mode::Hybrid, false);
        let mut receiver = CheckpointReceiver::new(&offer, Ram::new(1), target.bulk.remove(0));
        source.bulk[0].write(&bytes).await.unwrap();
        let error = receiver.receive().await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn a_standby_tells_a_goodbye_from_a_loss() {
    for last in [Signal::Goodbye(None), Signal::Lost(violation("test"))] {
        let (source, target, _listener, _) = link_with(tuning(WAIT), tuning(WAIT)).await;
        let (_primary, primary) = watch::channel(last.clone());
        let (_standby, standby) = watch::channel(Signal::Alive(0));
        let mut heard = None;
        let report = |event| {
            if let Event::Heard(signal) = event {
                heard = Some(signal);
            }
        };
        let (at_source, at_target) = ((source.control, source.peer), (target.control, target.peer));
        tokio::join!(
            exchange_signals(Side::Source, at_source, WAIT, primary, drop),
            exchange_signals(Side::Target, at_target, WAIT, standby, report),
        );
        assert_eq!(
            std::mem::discriminant(&heard.unwrap()),
            std::mem::discriminant(&last)
        );
    }
}
