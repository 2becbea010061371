//! A driver's side of a ring in guest memory, and an interrupt that only counts. Device tests use
//! them to test a [`VirtioDevice`](super::VirtioDevice) without a transport.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use godwit_testkit::until;
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::{Activation, ActiveQueue, VirtioInterrupt};
use crate::interrupt::InterruptError;
use crate::memory::GuestMemory;
use crate::testing::TestMemory;

/// How long a test waits for an expected event.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// The offsets of the available and the used ring from the descriptor table.
pub(crate) const AVAIL: u64 = 0x1000;
pub(crate) const USED: u64 = 0x2000;

const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;

/// Counts the device's notifications to the driver.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    used: AtomicU32,
    last_queue: AtomicU32,
    irqfd: OnceLock<EventFd>,
    config: AtomicU32,
    reset: Mutex<Option<String>>,
}

impl Recorder {
    /// What the transport would give a device whose interrupts go here.
    pub(crate) fn activation(
        self: &Arc<Self>,
        memory: &GuestMemory,
        features: u64,
        queues: Vec<ActiveQueue>,
    ) -> Activation {
        Activation {
            memory: memory.clone(),
            features,
            queues,
            interrupt: self.clone(),
        }
    }

    pub(crate) fn used_count(&self) -> u32 {
        self.used.load(Ordering::SeqCst)
    }
    pub(crate) fn last_queue(&self) -> u32 {
        self.last_queue.load(Ordering::SeqCst)
    }
    pub(crate) fn config_count(&self) -> u32 {
        self.config.load(Ordering::SeqCst)
    }
    /// The cause, if the device needs a reset.
    pub(crate) fn reset_cause(&self) -> Option<String> {
        self.reset.lock().unwrap().clone()
    }
}

impl VirtioInterrupt for Recorder {
    fn used(&self, queue: u16) -> Result<(), InterruptError> {
        self.last_queue.store(queue.into(), Ordering::SeqCst);
        self.used.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
    fn irqfd(&self, _queue: u16) -> Option<&EventFd> {
        let create = || EventFd::new(EFD_NONBLOCK).unwrap();
        Some(self.irqfd.get_or_init(create))
    }
    fn config_changed(&self) -> Result<(), InterruptError> {
        self.config.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }
    fn needs_reset(&self, cause: &str) {
        *self.reset.lock().unwrap() = Some(cause.to_owned());
    }
}

/// A descriptor as the driver writes it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Desc {
    pub(crate) address: u64,
    pub(crate) len: u32,
    pub(crate) flags: u16,
    pub(crate) next: u16,
}

impl Desc {
    /// Continues the chain at descriptor `next`.
    pub(crate) fn then(self, next: u16) -> Self {
        let flags = self.flags | NEXT;
        Self {
            flags,
            next,
            ..self
        }
    }
}

/// A buffer that the device may read.
pub(crate) fn readable(address: u64, len: u32) -> Desc {
    Desc {
        address,
        len,
        flags: 0,
        next: 0,
    }
}

/// A buffer that the device may write.
pub(crate) fn writable(address: u64, len: u32) -> Desc {
    Desc {
        flags: WRITE,
        ..readable(address, len)
    }
}

/// A table of `len` bytes with further descriptors.
pub(crate) fn indirect(address: u64, len: u32) -> Desc {
    Desc {
        flags: INDIRECT,
        ..readable(address, len)
    }
}

/// The driver's side of a split ring. Takes 0x3000 bytes of guest memory from `base`.
pub(crate) struct TestRing {
    memory: GuestMemory,
    pub(crate) base: u64,
    pub(crate) size: u16,
    next_desc: u16,
    avail: u16,
    used_seen: u16,
    pub(crate) kick: Arc<EventFd>,
}

impl TestRing {
    pub(crate) fn new(memory: &GuestMemory, base: u64, size: u16) -> Self {
        Self {
            memory: memory.clone(),
            base,
            size,
            next_desc: 0,
            avail: 0,
            used_seen: 0,
            kick: Arc::new(EventFd::new(EFD_NONBLOCK).unwrap()),
        }
    }

    /// The device's side.
    pub(crate) fn active(&self, index: u16, event_idx: bool) -> ActiveQueue {
        let mut queue = Queue::new(self.size).unwrap();
        let [table, avail, used] = [0, AVAIL, USED].map(|offset| GuestAddress(self.base + offset));
        queue.try_set_desc_table_address(table).unwrap();
        queue.try_set_avail_ring_address(avail).unwrap();
        queue.try_set_used_ring_address(used).unwrap();
        queue.set_event_idx(event_idx);
        queue.set_ready(true);
        let kick = self.kick.try_clone().unwrap();
        ActiveQueue { index, queue, kick }
    }

    pub(crate) fn put_desc(&self, index: u16, desc: Desc) {
        self.put_desc_at(self.base, index, desc);
    }

    /// Writes a descriptor into a table at any address, for indirect descriptors.
    pub(crate) fn put_desc_at(&self, table: u64, index: u16, desc: Desc) {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&desc.address.to_le_bytes());
        bytes[8..12].copy_from_slice(&desc.len.to_le_bytes());
        bytes[12..14].copy_from_slice(&desc.flags.to_le_bytes());
        bytes[14..].copy_from_slice(&desc.next.to_le_bytes());
        self.memory.put(table + u64::from(index) * 16, &bytes);
    }

    /// Makes a chain available without a kick; returns its head. The descriptors are used in turn,
    /// so at most `size` may be outstanding.
    pub(crate) fn post(&mut self, chain: &[Desc]) -> u16 {
        let head = self.next_desc % self.size;
        for (i, desc) in chain.iter().enumerate() {
            let index = self.next_desc % self.size;
            self.next_desc = (self.next_desc + 1) % self.size;
            let mut desc = *desc;
            if i + 1 < chain.len() {
                desc = desc.then((index + 1) % self.size);
            }
            self.put_desc(index, desc);
        }
        self.publish(head);
        head
    }

    /// As [`TestRing::post`], at a chosen head, for buffers of `(address, len, device-writable)`.
    pub(crate) fn push(&mut self, head: u16, buffers: &[(u64, u32, bool)]) {
        let chain = buffers
            .iter()
            .map(|&(address, len, is_writable)| match is_writable {
                true => writable(address, len),
                false => readable(address, len),
            });
        self.next_desc = head;
        self.post(&chain.collect::<Vec<_>>());
    }

    /// The head that the next [`TestRing::post`] uses.
    pub(crate) fn next_head(&self) -> u16 {
        self.next_desc
    }

    /// Writes a head to the available ring, even an invalid one.
    pub(crate) fn publish(&mut self, head: u16) {
        let slot = self.base + AVAIL + 4 + u64::from(self.avail % self.size) * 2;
        self.memory.write_obj(head, GuestAddress(slot)).unwrap();
        self.avail = self.avail.wrapping_add(1);
        self.set_avail_index(self.avail);
    }

    /// Writes an index to the available ring, even an invalid one.
    pub(crate) fn set_avail_index(&self, index: u16) {
        let at = GuestAddress(self.base + AVAIL + 2);
        self.memory.store(index, at, Ordering::SeqCst).unwrap();
    }

    /// Writes the flags of the available ring.
    pub(crate) fn set_avail_flags(&self, flags: u16) {
        let at = GuestAddress(self.base + AVAIL);
        self.memory.store(flags, at, Ordering::SeqCst).unwrap();
    }

    /// Requests an interrupt when the used index passes `index` (EVENT_IDX).
    pub(crate) fn set_used_event(&self, index: u16) {
        let at = GuestAddress(self.base + AVAIL + 4 + u64::from(self.size) * 2);
        self.memory.store(index, at, Ordering::SeqCst).unwrap();
    }

    pub(crate) fn kick(&self) {
        self.kick.write(1).unwrap();
    }

    /// The number of chains that the device has put into the used ring in total (mod 2^16).
    pub(crate) fn used_index(&self) -> u16 {
        let at = GuestAddress(self.base + USED + 2);
        self.memory.load(at, Ordering::SeqCst).unwrap()
    }

    pub(crate) fn has_used(&self) -> bool {
        self.used_index() != self.used_seen
    }

    /// The next used chain: head and length.
    pub(crate) fn pop_used(&mut self) -> Option<(u16, u32)> {
        if !self.has_used() {
            return None;
        }
        let slot = self.base + USED + 4 + u64::from(self.used_seen % self.size) * 8;
        let [head, len]: [u32; 2] = self.memory.value_at(slot);
        self.used_seen = self.used_seen.wrapping_add(1);
        Some((head as u16, len))
    }

    /// Waits for the next used chain.
    pub(crate) fn wait_used(&mut self) -> (u16, u32) {
        until("a used buffer", || self.pop_used())
    }
}
