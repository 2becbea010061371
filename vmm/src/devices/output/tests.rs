use std::sync::mpsc::{Receiver, channel};

use super::*;
use crate::testing::Tape;

const TIMEOUT: Duration = Duration::from_secs(30);

impl Tape {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut *locked(&self.0))
    }
}

impl Outlet for Tape {
    fn emit(&self, bytes: &[u8]) -> io::Result<()> {
        locked(&self.0).extend_from_slice(bytes);
        Ok(())
    }
}

/// A holding gate, a console and a tap that write to the same tape, and the gate's wake-ups.
fn holding() -> (Arc<OutputGate>, Box<dyn Sink>, Arc<Tape>, Receiver<()>) {
    let (gate, tape) = (Arc::<OutputGate>::default(), Tape::default());
    let (wake, wakes) = channel();
    gate.hold(Box::new(move || wake.send(()).unwrap()));
    let console = gate.wrap(Box::new(tape.clone()));
    (gate, console, Arc::new(tape), wakes)
}

#[test]
fn output_leaves_in_order_and_only_up_to_the_released_mark() {
    let (gate, mut console, tape, wakes) = holding();
    console.write(b"a");
    gate.send_frame(&tape, b"B".into()).unwrap();
    console.write(b"c");
    let first = gate.mark();
    assert!(!gate.has_unmarked());
    console.write(b"d");
    gate.mark();
    console.write(b"e");
    assert!(gate.has_unmarked() && tape.take().is_empty());
    assert_eq!(wakes.try_iter().count(), 3);
    assert!(gate.release(first).is_some());
    assert_eq!(gate.release(first), None);
    assert_eq!(tape.take(), b"aBc");
    gate.release(u64::MAX);
    assert_eq!(tape.take(), b"d");
    assert!(!gate.writers.are_allowed(), "vhost-net must be off");
    gate.open();
    console.write(b"f");
    assert_eq!(tape.take(), b"ef");
    assert!(gate.writers.are_allowed() && !gate.has_unmarked());
}

#[test]
fn concurrent_output_never_overtakes_held_output() {
    let (gate, mut console, tape, _wakes) = holding();
    let text: Vec<u8> = (0..=250).cycle().take(100_000).collect();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| text.chunks(1).for_each(|byte| console.write(byte)));
        while !writer.is_finished() {
            gate.hold(Box::new(|| {}));
            std::thread::sleep(Duration::from_micros(50));
            gate.release(gate.mark());
            gate.open();
        }
    });
    gate.open();
    assert!(tape.take() == text);
}

#[test]
fn a_closed_fence_drops_released_frames() {
    let (gate, mut console, tape, _wakes) = holding();
    gate.send_frame(&tape, b"A".into()).unwrap();
    console.write(b"b");
    gate.fence.set(Some(Duration::ZERO));
    gate.release(gate.mark());
    gate.fence.set(None);
    gate.open();
    assert_eq!(tape.take(), b"b");
}

#[test]
fn a_flood_stalls_its_source_and_is_bounded() {
    let (gate, mut console, tape, _wakes) = holding();
    for _ in 0..2 * MAX_TEXT_BYTES / STALL_TEXT_BYTES {
        console.write(&vec![0; STALL_TEXT_BYTES]);
        assert!(gate.fence.is_stalled() && !gate.is_full());
    }
    gate.send_frame(&tape, vec![0; OutputGate::MAX_FRAME_BYTES])
        .unwrap();
    assert!(gate.is_full());
    gate.release(gate.mark());
    assert!(!gate.fence.is_stalled() && !gate.is_full());
    assert_eq!(
        tape.take().len(),
        MAX_TEXT_BYTES + OutputGate::MAX_FRAME_BYTES
    );
}

#[test]
fn a_waiter_needs_a_checkpoint_from_after_its_call() {
    let (gate, _console, _tape, wakes) = holding();
    let wait = |timeout, act: &dyn Fn(u64)| {
        let earlier = gate.mark();
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| gate.wait_released(timeout));
            wakes.recv_timeout(TIMEOUT).unwrap();
            act(earlier);
            waiter.join().unwrap()
        })
    };
    let release = |mark| assert_eq!(gate.release(mark), None);
    assert!(!wait(Duration::from_millis(50), &release));
    assert!(wait(TIMEOUT, &|_| release(gate.mark())));
    assert!(wait(TIMEOUT, &|_| gate.open()));
    assert!(gate.wait_released(Duration::ZERO));
}
