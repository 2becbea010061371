//! The request queues of a disk, merged into one sequence of requests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use virtio_queue::{Error, QueueT};
use vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::EventFd;

use super::frontend::Origin;
use crate::devices::virtio::chain::Chain;
use crate::devices::virtio::ring::RingError;
use crate::devices::virtio::used::UsedChains;
use crate::devices::virtio::{Activation, ActiveQueue, QueuePosition, VirtioInterrupt};
use crate::memory::GuestMemory;

/// The most requests that are taken from one queue before the others get their turn.
pub(super) const TURN_REQUESTS: u16 = 32;
/// Offset of the ring in `struct virtq_avail`, bytes (virtio 1.2, 2.7.6).
const RING: u64 = 4;

struct Ring {
    active: ActiveQueue,
    used: UsedChains,
    /// Whether the driver may add requests without a notification.
    is_suppressed: bool,
}

impl Ring {
    /// An unreadable ring counts as not empty, so that taking a request reports the error.
    fn has_requests(&self, memory: &GuestMemory) -> bool {
        let queue = &self.active.queue;
        !queue
            .avail_idx(memory, Ordering::Relaxed)
            .is_ok_and(|index| index.0 == queue.next_avail())
    }
}

/// The queues that the driver enabled, served round-robin.
pub(super) struct Queues {
    rings: Vec<Ring>,
    pub(super) memory: GuestMemory,
    pub(super) interrupt: Arc<dyn VirtioInterrupt>,
    capacity: usize,
    /// The queue whose turn it is.
    current: usize,
    taken_in_turn: u16,
    sequence: u64,
}

impl Queues {
    /// `activation` must have a queue.
    pub(super) fn new(activation: Activation) -> Self {
        let Activation {
            queues,
            memory,
            interrupt,
            ..
        } = activation;
        let capacity = queues
            .iter()
            .map(|active| usize::from(active.queue.size()))
            .sum();
        let rings = queues.into_iter().map(|active| Ring {
            active,
            used: UsedChains::default(),
            // The previous worker may have stopped with notifications disabled.
            is_suppressed: true,
        });
        Self {
            rings: rings.collect(),
            memory,
            interrupt,
            capacity,
            current: 0,
            taken_in_turn: 0,
            sequence: 0,
        }
    }

    pub(super) fn into_active(self) -> Vec<ActiveQueue> {
        self.rings.into_iter().map(|ring| ring.active).collect()
    }

    /// The most requests that the driver can have outstanding.
    pub(super) const fn capacity(&self) -> usize {
        self.capacity
    }

    pub(super) fn kicks(&self) -> impl Iterator<Item = &EventFd> {
        self.rings.iter().map(|ring| &ring.active.kick)
    }

    pub(super) fn has_requests(&self) -> bool {
        // Under load, the current queue is the one that most likely has more.
        let (before, rest) = self.rings.split_at(self.current);
        rest.iter()
            .chain(before)
            .any(|ring| ring.has_requests(&self.memory))
    }

    /// Takes the next request into `chain`, and disables the notifications of its queue.
    pub(super) fn pop(&mut self, chain: &mut Chain) -> Result<Option<Origin>, RingError> {
        if self.taken_in_turn == TURN_REQUESTS {
            self.begin_turn(self.current + 1);
        }
        for _ in 0..self.rings.len() {
            let ring = &mut self.rings[self.current];
            if chain.pop(&mut ring.active.queue, &self.memory)? {
                if !std::mem::replace(&mut ring.is_suppressed, true) {
                    ring.active.queue.disable_notification(&self.memory)?;
                }
                self.taken_in_turn += 1;
                self.sequence += 1;
                return Ok(Some(Origin {
                    sequence: self.sequence,
                    queue: self.current,
                    head: chain.head,
                    ..Origin::default()
                }));
            }
            self.begin_turn(self.current + 1);
        }
        Ok(None)
    }

    /// Enables notifications on all queues. Returns whether any of them has a request.
    pub(super) fn enable_notifications(&mut self) -> Result<bool, Error> {
        for ring in self.rings.iter_mut().filter(|ring| ring.is_suppressed) {
            ring.is_suppressed = false;
            ring.active.queue.enable_notification(&self.memory)?;
        }
        // The other queues count too: their notification may have arrived while the engine was full.
        Ok(self.has_requests())
    }

    /// Returns a request to the driver, with `len` bytes written to its buffers.
    pub(super) fn complete(&mut self, origin: Origin, len: u32) -> Result<(), Error> {
        let ring = &mut self.rings[origin.queue];
        ring.used
            .add(&mut ring.active.queue, &self.memory, origin.head, len)
    }

    /// Raises interrupts for the requests completed since the last call, if the driver wants them.
    pub(super) fn signal(&mut self) {
        for ring in &mut self.rings {
            if ring.used.wants_interrupt(&ring.active.queue, &self.memory)
                && let Err(error) = self.interrupt.used(ring.active.index)
            {
                tracing::error!(%error, "cannot raise a disk interrupt");
            }
        }
    }

    /// The positions from which a device would take the `unfinished` requests again, which are sorted. This one keeps its own.
    ///
    /// With io_uring a later request may have succeeded, so these are not always the last that were
    /// taken, and their heads are written to the last slots. The driver cannot be using those slots:
    /// it has at most as many requests outstanding as the ring has entries.
    ///
    /// # Errors
    /// A ring is not in guest memory.
    pub(super) fn positions_before(&self, unfinished: &[Origin]) -> io::Result<Vec<QueuePosition>> {
        let mut positions: Vec<_> = self
            .rings
            .iter()
            .map(|ring| ring.active.position())
            .collect();
        for origin in unfinished.iter().rev() {
            let queue = &self.rings[origin.queue].active.queue;
            let index = &mut positions[origin.queue].next_avail;
            *index = index.wrapping_sub(1);
            let offset = RING + u64::from(*index % queue.size()) * 2;
            let slot = GuestAddress(queue.avail_ring().saturating_add(offset));
            self.memory
                .write_obj(origin.head.to_le(), slot)
                .map_err(io::Error::other)?;
        }
        Ok(positions)
    }

    /// Puts requests back at the front of their queues, in their original order. The oldest is taken next.
    pub(super) fn requeue(&mut self, requests: &mut Vec<Origin>) -> io::Result<()> {
        let mut requests = std::mem::take(requests);
        requests.sort_unstable();
        let positions = self.positions_before(&requests)?;
        for (ring, position) in self.rings.iter_mut().zip(positions) {
            ring.active.queue.set_next_avail(position.next_avail);
        }
        if let Some(oldest) = requests.first() {
            self.begin_turn(oldest.queue);
        }
        Ok(())
    }

    fn begin_turn(&mut self, queue: usize) {
        self.current = queue % self.rings.len();
        self.taken_in_turn = 0;
    }
}
