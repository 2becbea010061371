//! Tests of disks with a rate limit.

use std::time::Instant;

use godwit_testkit::{stays_true, until};

use super::*;
use crate::devices::virtio::rate_limiter::RateLimiter;

const BLOCK: u64 = 4096;

fn limited(limiter: &Arc<RateLimiter>) -> Rig {
    let mut rig = Rig::new(MODE);
    rig.restart(|device| device.limit_by(limiter));
    rig
}

/// Posts writes that fill block `i` with the byte `i + 1`.
fn post_writes(rig: &mut Rig, count: u64) {
    for i in 0..count {
        let data = readable(DATA + i * BLOCK, BLOCK as u32);
        rig.memory.put(data.address, &[i as u8 + 1; BLOCK as usize]);
        rig.post(i, VIRTIO_BLK_T_OUT, i * BLOCK / 512, &[data]);
    }
    rig.ring.kick();
}

fn await_writes(rig: &mut Rig, count: u64) {
    for _ in 0..count {
        rig.ring.wait_used();
    }
    let image = std::fs::read(&rig.path).unwrap();
    for (i, block) in image
        .chunks(BLOCK as usize)
        .take(count as usize)
        .enumerate()
    {
        assert!(block.iter().all(|byte| *byte == i as u8 + 1), "block {i}");
    }
}

#[test]
fn two_disks_share_the_limit_on_bytes_or_on_requests() {
    for (bytes, requests) in [(100 * BLOCK, 0), (0, 100)] {
        let limiter = Arc::default();
        let mut rigs = [limited(&limiter), limited(&limiter)];
        let start = Instant::now();
        limiter.set(bytes, requests);
        rigs.iter_mut().for_each(|rig| post_writes(rig, 26));
        rigs.iter_mut().for_each(|rig| await_writes(rig, 26));
        // The burst covers 10 requests, and the last one of each disk is not repaid yet.
        assert!(start.elapsed() >= Duration::from_millis(400));
    }
}

#[test]
fn throttled_requests_stay_in_the_ring_during_a_pause_and_lifting_the_limit_releases_them() {
    let limiter = Arc::default();
    let mut rig = limited(&limiter);
    // The first write takes over an hour to repay.
    limiter.set(1, 0);
    post_writes(&mut rig, 8);
    until("the first write", || rig.ring.used_index() == 1);
    let start = Instant::now();
    let queues = rig.device.quiesce();
    assert!(start.elapsed() < PATIENCE);
    assert_eq!(queues[0].queue.next_avail(), 1);

    rig.activate(queues);
    stays_true(
        Duration::from_millis(100),
        "the debt outlives the worker",
        || rig.ring.used_index() == 1,
    );
    assert_eq!(rig.device.counters().throttled.get(), 1);
    limiter.set(0, 0);
    await_writes(&mut rig, 8);
}

#[test]
fn reads_count_their_bytes_but_discard_and_write_zeroes_do_not() {
    let limiter = Arc::default();
    let mut rig = limited(&limiter);
    limiter.set(1, 0);
    for kind in [VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_WRITE_ZEROES] {
        let list = ranges(&rig, &[(0, 1024, 0)]);
        rig.request(kind, 0, &[list]);
    }
    assert_eq!(rig.device.counters().throttled.get(), 0);
    assert_eq!(rig.read(0, 512).0, VIRTIO_BLK_S_OK);
    assert_eq!(rig.device.counters().throttled.get(), 1);
}
