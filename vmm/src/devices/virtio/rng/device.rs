//! The entropy device, as the transport sees it.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use super::budget::Budget;
use super::persist;
use super::worker::RngWorker;
use crate::devices::Pause;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
};

/// Number of entries of the single ring.
const QUEUE_SIZE: u16 = 64;

/// A source of entropy for the guest. Idle until a driver activates it.
pub(crate) struct Rng {
    source: Arc<File>,
    budget: Budget,
    worker: Option<Worker<RngWorker>>,
}

impl Rng {
    /// Creates a device that reads the host's `/dev/urandom`.
    ///
    /// # Errors
    /// The kernel's error when it cannot be opened.
    pub(crate) fn open() -> io::Result<Self> {
        Ok(Self {
            source: Arc::new(File::open("/dev/urandom")?),
            budget: Budget::new(Instant::now()),
            worker: None,
        })
    }
}

impl VirtioDevice for Rng {
    fn device_type(&self) -> DeviceType {
        DeviceType::Rng
    }

    fn features(&self) -> u64 {
        0
    }

    fn queue_sizes(&self) -> &[u16] {
        &[QUEUE_SIZE]
    }

    fn read_config(&self, _offset: u64, data: &mut [u8]) {
        data.fill(0);
    }

    fn activate(&mut self, mut activation: Activation) -> Result<(), ActivateError> {
        let device = DeviceType::Rng;
        let [queue] = activation.take_queues(device, "its only queue")?;
        let handler = RngWorker::new(self.source.clone(), queue, activation, self.budget)
            .map_err(|source| ActivateError::Worker { device, source })?;
        self.worker = Some(Worker::start(device, "virtio-rng", handler)?);
        Ok(())
    }

    fn park(&mut self, _pause: Pause) -> Option<Vec<QueuePosition>> {
        Some(vec![self.worker.as_ref()?.park().position()])
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        let Some(worker) = self.worker.take() else {
            return Vec::new();
        };
        let (queue, budget) = worker.stop().into_parts();
        self.budget = budget;
        vec![queue]
    }

    fn save(&self) -> Vec<u8> {
        persist::save()
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        persist::restore(state).map_err(|error| RestoreError::new(DeviceType::Rng, error))
    }
}

#[cfg(test)]
mod tests {
    use super::super::budget::{BURST, RATE};
    use super::super::worker::MAX_REQUEST;
    use super::*;
    use crate::devices::virtio::mock::{BUFFERS, EVENT_IDX, MEMORY, Machine, VERSION_1};
    use crate::devices::virtio::testing::{TestRing, indirect, writable};
    use crate::testing::TestMemory;
    use std::collections::HashSet;

    fn machine() -> Machine {
        Machine::with_device(Box::new(Rng::open().unwrap()))
    }

    #[test]
    fn buffers_are_filled_with_bytes_that_do_not_repeat() {
        let machine = machine();
        let driver = machine.driver(1);
        let mut ring = driver.start(VERSION_1 | EVENT_IDX, 1, 16).remove(0);
        let mut seen = HashSet::new();
        for round in 0..200u16 {
            ring.set_used_event(round);
            driver.offer(&mut ring, round % 16, &[(BUFFERS, 20, true)]);
            assert_eq!(driver.wait_used(&mut ring), (round % 16, 20));
            let drawn = machine.memory.bytes_at(BUFFERS, 24);
            assert_eq!(drawn[20..], [0; 4], "nothing is written beyond the buffer");
            assert!(seen.insert(drawn));
        }
    }

    #[test]
    fn a_request_gets_64_kib_at_most_over_all_its_buffers() {
        let machine = machine();
        let driver = machine.driver(1);
        let mut ring = driver.start(VERSION_1, 1, 16).remove(0);
        let buffers = [(BUFFERS, 10, true), (BUFFERS + 0x10_0000, 1 << 20, true)];
        driver.offer(&mut ring, 0, &buffers);
        assert_eq!(driver.wait_used(&mut ring), (0, MAX_REQUEST as u32));
        let tail = machine.memory.bytes_at(BUFFERS + 0x10_0000, MAX_REQUEST);
        assert_ne!(tail[..MAX_REQUEST - 10], vec![0; MAX_REQUEST - 10]);
        assert_eq!(tail[MAX_REQUEST - 10..], [0; 10]);
    }

    #[test]
    fn a_greedy_driver_is_slowed_down_and_still_served() {
        let start = Instant::now();
        let machine = machine();
        let driver = machine.driver(1);
        let mut ring = driver.start(VERSION_1, 1, 16).remove(0);
        let mut drawn = 0;
        for round in 0..48u16 {
            driver.offer(
                &mut ring,
                round % 16,
                &[(BUFFERS, MAX_REQUEST as u32, true)],
            );
            let (_, len) = driver.wait_used(&mut ring);
            assert_eq!(len, MAX_REQUEST as u32);
            drawn += u64::from(len);
            // Resetting the device does not refill the budget.
            if round == 16 {
                ring = driver.start(VERSION_1, 1, 16).remove(0);
            }
        }
        let allowed = BURST as f64 + start.elapsed().as_secs_f64() * RATE as f64;
        assert!(drawn as f64 <= allowed, "{drawn} of {allowed}");
    }

    #[test]
    fn a_pause_in_mid_refill_loses_no_request() {
        let machine = machine();
        let driver = machine.driver(1);
        let mut ring = driver.start(VERSION_1, 1, 64).remove(0);
        for head in 0..40 {
            ring.push(head, &[(BUFFERS, MAX_REQUEST as u32, true)]);
        }
        driver.kick(0);
        for _ in 0..20 {
            machine.root.quiesce_all();
            machine.root.resume_all();
        }
        for head in 0..40 {
            assert_eq!(driver.wait_used(&mut ring).0, head);
        }
    }

    /// A way to violate the rules of the ring.
    type Crime = (&'static str, fn(&mut TestRing));

    const CRIMES: [Crime; 12] = [
        ("no buffer to write", |r| r.push(0, &[(BUFFERS, 8, false)])),
        ("a buffer to read before it", |r| {
            r.push(0, &[(BUFFERS, 8, false), (BUFFERS, 8, true)]);
        }),
        ("a buffer to read behind it", |r| {
            r.push(0, &[(BUFFERS, 8, true), (BUFFERS, 8, false)]);
        }),
        ("an empty buffer", |r| r.push(0, &[(BUFFERS, 0, true)])),
        ("a buffer outside memory", |r| {
            r.push(0, &[(MEMORY - 4, 8, true)]);
        }),
        ("a buffer that wraps around", |r| {
            r.push(0, &[(u64::MAX - 4, 8, true)]);
        }),
        ("a loop", |r| {
            for n in 0..2 {
                r.put_desc(n, writable(BUFFERS, 8).then(1 - n));
            }
            r.publish(0);
        }),
        ("a head outside the table", |r| r.publish(16)),
        ("a next outside the table", |r| {
            r.put_desc(0, writable(BUFFERS, 8).then(99));
            r.publish(0);
        }),
        ("an available index from nowhere", |r| {
            r.set_avail_index(0x8000);
        }),
        ("a table within a table", |r| {
            r.put_desc(0, indirect(BUFFERS, 32));
            r.put_desc_at(BUFFERS, 0, indirect(BUFFERS, 32));
            r.publish(0);
        }),
        ("a huge table", |r| {
            r.put_desc(0, indirect(BUFFERS, 0xffff * 16));
            for n in 0..0xffffu32 {
                let next = (n + 1) as u16;
                r.put_desc_at(BUFFERS, n as u16, writable(BUFFERS, 8).then(next));
            }
            r.publish(0);
        }),
    ];

    #[test]
    fn a_driver_that_breaks_the_rules_must_reset_and_is_served_again() {
        let machine = machine();
        let driver = machine.driver(1);
        for (crime, commit) in CRIMES {
            let mut ring = driver.start(VERSION_1, 1, 16).remove(0);
            commit(&mut ring);
            driver.kick(0);
            driver.wait_needs_reset();
            assert_eq!(ring.used_index(), 0, "{crime} was answered");
            let mut ring = driver.start(VERSION_1, 1, 16).remove(0);
            driver.offer(&mut ring, 0, &[(BUFFERS, 8, true)]);
            assert_eq!(driver.wait_used(&mut ring), (0, 8), "after {crime}");
        }
    }

    #[test]
    fn a_record_with_content_is_refused() {
        let mut rng = Rng::open().unwrap();
        assert!(rng.save().is_empty());
        rng.restore(&[]).unwrap();
        assert!(rng.restore(&[0]).is_err());
    }
}
