//! NICs of a primary and of a standby, and at a handover.

use godwit_testkit::{stays_true, until};

use super::*;
use crate::devices::output::OutputGate;

fn hold(rig: &Rig) -> Arc<OutputGate> {
    let gate = Arc::<OutputGate>::default();
    rig.device.handle().gate_by(&gate);
    gate.hold(Box::new(|| {}));
    gate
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
    rig.restart();
    stays_true(Duration::from_millis(30), "the frame is held", || {
        rig.tx.pop_used().is_none()
    });
    gate.release(gate.mark());
    assert_eq!(rig.tx.wait_used(), (head, 0));
}

#[test]
fn frames_for_a_paused_guest_reach_it_on_the_next_host() {
    let [(mut source, far), (mut target, _far)] = [(); 2].map(|()| Rig::stand_in(MERGEABLE));
    let to = |mac: [u8; 6], length| [&mac, &frame(length, length)[6..]].concat();
    let frames = [to(MAC, 60), to([0xff; 6], 60), to(MAC, 4000), to(MAC, 70)];
    let _queues = source.device.quiesce();
    for frame in &frames {
        far.send(&packet(frame)).unwrap();
    }
    let taken = source.device.handle().take_frames(&mut 4000);
    assert_eq!(taken.len(), 2);
    target.post_receive(4, 1536);
    let invalid = [Vec::new(), vec![0; 70_000]];
    for bytes in invalid
        .into_iter()
        .chain(taken.into_iter().map(|frame| frame.bytes))
    {
        target.device.handle().queue_frame(bytes);
    }
    assert_eq!(target.receive().0, frames[0]);
    assert_eq!(target.receive().0, frames[2]);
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

#[test]
fn a_tap_is_emptied_and_its_second_queue_is_held_too() {
    in_private_network(|| {
        let device = Net::open(&tap_config("gw0", 2)).unwrap();
        taps::configure_host();
        let socket = UdpSocket::bind("10.99.0.1:9").unwrap();
        socket.connect("10.99.0.2:7").unwrap();
        for _ in 0..20 {
            socket.send(&frame(1000, 0)).unwrap();
        }
        device.handle().discard_input();
        let mut rig = Rig::new_idle(device, MERGEABLE | 1 << VIRTIO_NET_F_MQ);
        let gate = hold(&rig);
        let [tx0, rx1] = [3, 4].map(|slot| TestRing::new(&rig.memory, RX + slot * 0x1_0000, 256));
        let rings = (0..).zip([&rig.rx, &tx0, &rx1, &rig.tx, &rig.control]);
        let queues = rings
            .map(|(index, ring)| ring.active(index, false))
            .collect();
        rig.activate(queues);
        rig.post_receive(64, 1536);
        socket.send(&frame(1000, 1)).unwrap();
        let first = (0..64)
            .map(|_| rig.receive().0)
            .find(|frame| frame.len() == 1042);
        assert!(first.unwrap()[42..] == frame(1000, 1));

        rig.send(&packet(&taps::udp_frame(taps::HOST_MAC, b"held", 9)));
        socket.set_nonblocking(true).unwrap();
        assert!(socket.recv(&mut [0; 9]).is_err());
        gate.release(gate.mark());
        until("the frame", || socket.recv(&mut [0; 9]).ok() == Some(4));
    });
}
