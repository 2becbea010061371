//! Tests of a disk with several queues.

use godwit_testkit::until;

use super::super::queues::{Queues, TURN_REQUESTS};
use super::*;
use crate::devices::virtio::chain::Chain;

impl Rig {
    /// Restarts the disk with only these queues enabled.
    pub(super) fn use_queues(&mut self, indices: &[u16]) -> Vec<TestRing> {
        self.device.quiesce();
        let (rings, queues) = rings(&self.memory, indices);
        self.activate(queues);
        rings
    }
}

fn base(index: u16) -> u64 {
    RING + u64::from(index) * 0x4000
}

fn rings(memory: &GuestMemory, indices: &[u16]) -> (Vec<TestRing>, Vec<ActiveQueue>) {
    let both = indices.iter().map(|&index| {
        let ring = TestRing::new(memory, base(index), 256);
        let queue = ring.active(index, false);
        (ring, queue)
    });
    both.unzip()
}

/// Queues 0 and 5, with these numbers of requests.
fn filled(counts: [u16; 2]) -> (Vec<TestRing>, Queues) {
    let memory = GuestMemory::from_ranges(&[(GuestAddress(0), DATA as usize)]).unwrap();
    let (mut rings, queues) = rings(&memory, &[0, 5]);
    for (ring, count) in rings.iter_mut().zip(counts) {
        for _ in 0..count {
            ring.post(&[writable(STATUS, 1)]);
        }
    }
    let activation = Arc::<Recorder>::default().activation(&memory, 0, queues);
    (rings, Queues::new(activation))
}

#[test]
fn multiqueue_is_offered_only_with_several_queues_and_a_driver_may_ignore_it() {
    for count in [1, 4] {
        let mut rig = Rig::with(MODE, |config| config.queues = count);
        assert_eq!(rig.device.features() & bit(VIRTIO_BLK_F_MQ) != 0, count > 1);
        assert_eq!(rig.device.queue_sizes(), vec![256; count.into()]);
        let mut field = [0; 2];
        rig.device.read_config(34, &mut field);
        assert_eq!(u16::from_le_bytes(field), count);
        assert_eq!(rig.write(0, &[7; 512]), VIRTIO_BLK_S_OK);
    }
}

#[test]
fn writes_on_all_queues_complete_exactly_once_across_a_pause() {
    // Together more than the engine has in flight.
    const EACH: u16 = 70;
    let indices = [1, 2, 4, 7];
    for mode in modes() {
        let mut rig = Rig::with(mode, |config| config.queues = 8);
        let mut rings = rig.use_queues(&indices);
        let mut expected = Vec::new();
        for sector in 0..4 * u64::from(EACH) {
            let (header, data) = (SEAM + sector * 16, DATA + sector * 512);
            let bytes = (sector + 1).to_le_bytes().repeat(64);
            rig.header(header, VIRTIO_BLK_T_OUT, sector);
            rig.memory.put(data, &bytes);
            let chain = [
                readable(header, 16),
                readable(data, 512),
                writable(STATUS + sector, 1),
            ];
            rings[sector as usize % 4].post(&chain);
            expected.extend(bytes);
        }
        rings.iter().for_each(TestRing::kick);
        until("a completion", || rings[1].used_index() > 0);
        let queues = rig.device.quiesce();
        assert!(queues.iter().map(|active| active.index).eq(indices));
        for (active, ring) in queues.iter().zip(&rings) {
            assert_eq!(active.queue.next_avail(), ring.used_index(), "{mode:?}");
        }
        rig.activate(queues);
        for (ring, index) in rings.iter_mut().zip(indices) {
            let mut heads: Vec<_> = (0..EACH).map(|_| ring.wait_used().0).collect();
            heads.sort_unstable();
            assert!(heads.into_iter().eq((0..EACH).map(|n| n * 3)), "{mode:?}");
            let flags = GuestAddress(base(index) + 0x2000);
            until("notifications are enabled", || {
                rig.memory.read_obj::<u16>(flags).unwrap() == 0
            });
        }
        assert_eq!(rig.device.counters().writes.get(), 4 * u64::from(EACH));
        assert!(std::fs::read(&rig.path).unwrap().starts_with(&expected));
    }
}

#[test]
fn a_busy_queue_does_not_starve_another_and_each_gets_its_own_interrupt() {
    let (_, mut queues) = filled([200, 1]);
    let mut chain = Chain::default();
    let taken: Vec<_> = std::iter::from_fn(|| queues.pop(&mut chain).unwrap()).collect();
    assert_eq!(taken.len(), 201);
    queues
        .complete(taken[usize::from(TURN_REQUESTS)], 1)
        .unwrap();
    let interrupt = Arc::new(Recorder::default());
    queues.interrupt = interrupt.clone();
    queues.signal();
    assert_eq!((interrupt.used_count(), interrupt.last_queue()), (1, 5));
}

#[test]
fn the_oldest_requeued_request_is_retried_before_those_of_other_queues() {
    let (mut rings, mut queues) = filled([0, 1]);
    let mut chain = Chain::default();
    let oldest = queues.pop(&mut chain).unwrap().unwrap();
    rings[0].post(&[writable(STATUS, 1)]);
    rings[0].post(&[writable(STATUS, 1)]);
    let next = queues.pop(&mut chain).unwrap().unwrap();
    queues.requeue(&mut vec![next, oldest]).unwrap();
    let order = std::iter::from_fn(|| Some((queues.pop(&mut chain).unwrap()?.queue, chain.head)));
    assert!(order.eq([(1, 0), (0, 0), (0, 1)]));
}

#[test]
fn a_request_is_not_forgotten_if_its_notification_came_while_the_engine_was_full() {
    let (mut rings, mut queues) = filled([0, 0]);
    assert!(!queues.enable_notifications().unwrap());
    rings[1].post(&[writable(STATUS, 1)]);
    assert!(queues.enable_notifications().unwrap());
}
