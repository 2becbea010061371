//! Tests of NICs with a rate limit.

use std::time::Instant;

use godwit_testkit::{stays_true, until};

use super::*;
use crate::devices::virtio::rate_limiter::RateLimiter;

/// Few enough for the queue of a datagram socket, which holds 10 by default.
const FRAMES: usize = 8;
const FRAME_BYTES: usize = 1000;

/// A NIC with its receive and transmit limiters.
fn limited(id: &str) -> (Rig, UnixDatagram, [Arc<RateLimiter>; 2]) {
    let (mut rig, far) = Rig::named_stand_in(id, MERGEABLE);
    let limiters = [Arc::default(), Arc::default()];
    let queues = rig.device.quiesce();
    rig.device.limit_by(&limiters[0], &limiters[1]);
    rig.activate(queues);
    rig.post_receive(FRAMES as u64, 1536);
    (rig, far, limiters)
}

fn post_both_ways(rig: &mut Rig, far: &UnixDatagram) {
    for i in 0..FRAMES {
        let (packet, at) = (packet(&frame(FRAME_BYTES, i)), SEND + i as u64 * 0x1000);
        far.send(&packet).unwrap();
        rig.memory.put(at, &packet);
        rig.tx.post(&[readable(at, packet.len() as u32)]);
    }
    rig.tx.kick();
}

fn await_both_ways(rig: &mut Rig, far: &UnixDatagram) {
    for i in 0..FRAMES {
        assert_eq!(rig.receive().0, frame(FRAME_BYTES, i));
        assert_eq!(received(far)[12..], frame(FRAME_BYTES, i));
    }
}

#[test]
fn a_limit_slows_down_each_direction() {
    for direction in 0..2 {
        let (mut rig, far, limiters) = limited("slow");
        let start = Instant::now();
        limiters[direction].set(20 * FRAME_BYTES as u64, 0);
        post_both_ways(&mut rig, &far);
        await_both_ways(&mut rig, &far);
        // The burst covers 2 frames, and the last one is not repaid yet.
        assert!(start.elapsed() >= Duration::from_millis(250));
    }
}

#[test]
fn throttled_frames_survive_a_pause_and_lifting_the_limit_releases_them() {
    let (mut rig, far, limiters) = limited("held");
    // The first frame takes a quarter of an hour to repay.
    limiters.iter().for_each(|limiter| limiter.set(1, 0));
    post_both_ways(&mut rig, &far);
    let used = |rig: &Rig| (rig.rx.used_index(), rig.tx.used_index());
    until("the first frames", || used(&rig) == (1, 1));
    let start = Instant::now();
    let queues = rig.device.quiesce();
    assert!(start.elapsed() < PATIENCE);
    assert!(queues[..2].iter().all(|q| q.queue.next_avail() == 1));

    rig.activate(queues);
    stays_true(
        Duration::from_millis(300),
        "the debt outlives the workers",
        || used(&rig) == (1, 1),
    );
    let ticks = thread_ticks("rx0-held") + thread_ticks("tx0-held");
    assert!(ticks <= 5, "a throttled worker spins");
    let handle = rig.device.handle();
    let counters = handle.counters();
    assert_eq!(
        (counters.rx_throttled.get(), counters.tx_throttled.get()),
        (1, 1)
    );
    limiters.iter().for_each(|limiter| limiter.set(0, 0));
    await_both_ways(&mut rig, &far);
}
