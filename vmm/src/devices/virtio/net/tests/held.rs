//! NICs of a primary and of a standby.

use super::*;
use crate::devices::output::OutputGate;

fn hold(rig: &Rig) -> Arc<OutputGate> {
    let gate = Arc::<OutputGate>::default();
    rig.device.handle().gate_by(&gate);
    gate.hold(Box::new(|| {}));
    gate
}

fn assert_silent(far: &UnixDatagram) {
    far.set_nonblocking(true).unwrap();
    assert_eq!(
        far.recv(&mut [0]).unwrap_err().kind(),
        io::ErrorKind::WouldBlock
    );
    far.set_nonblocking(false).unwrap();
}

#[test]
fn frames_and_announcements_wait_for_their_release() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    let gate = hold(&rig);
    // The guest reuses one buffer for all of them.
    let packets = [60, 9000, 1514].map(|len| packet(&frame(len, len)));
    rig.send(&packets[0]);
    let mark = gate.mark();
    rig.send(&packets[1]);
    rig.device.handle().announce();
    assert_silent(&far);
    gate.release(mark);
    assert_eq!(received(&far), packets[0]);
    assert_silent(&far);
    gate.open();
    rig.send(&packets[2]);
    assert_eq!(received(&far), packets[1]);
    assert_eq!(received(&far)[18..24], MAC);
    assert_eq!(received(&far), packets[2]);
}

#[test]
fn a_full_gate_leaves_frames_in_the_ring_and_does_not_delay_a_pause() {
    let (mut rig, _far) = Rig::stand_in(MERGEABLE);
    let gate = hold(&rig);
    for _ in 0..OutputGate::MAX_FRAMES / 128 {
        for _ in 0..128 {
            rig.tx.post(&[readable(SEND, 72)]);
        }
        rig.tx.kick();
        for _ in 0..128 {
            rig.tx.wait_used();
        }
    }
    let head = rig.tx.post(&[readable(SEND, 72)]);
    rig.tx.kick();
    let queues = rig.device.quiesce();
    rig.activate(queues);
    std::thread::sleep(Duration::from_millis(30));
    assert_eq!(rig.tx.pop_used(), None);
    gate.release(gate.mark());
    assert_eq!(rig.tx.wait_used(), (head, 0));
}

#[test]
fn a_takeover_discards_stale_frames_and_keeps_announcing() {
    let (mut rig, far) = Rig::stand_in(MERGEABLE);
    let (queues, handle) = (rig.device.quiesce(), rig.device.handle());
    for seed in 0..5 {
        far.send(&packet(&frame(1000, seed))).unwrap();
    }
    handle.discard_input();
    assert_silent(&far);
    rig.activate(queues);
    rig.post_receive(1, 1536);
    far.send(&packet(&frame(60, 9))).unwrap();
    assert_eq!(rig.receive().0, frame(60, 9));
    let _announcer = Announcer::start(vec![handle], Duration::from_secs(10)).unwrap();
    // A migration has five rounds.
    for _ in 0..6 {
        assert_eq!(received(&far)[18..24], MAC);
    }
}
