//! Postpones requests for which the host has no space (`ENOSPC`, `EDQUOT`), and stops the vCPUs meanwhile.
//!
//! Postponed requests go back to the front of the available ring, in their original order, as if the
//! device had never taken them. A retry then takes them like any other request. A pause, a snapshot
//! or a migration need not wait for them and saves no additional state, so any release can restore it.

use std::io;
use std::sync::Arc;

use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};

use super::counters::{BlockCounters, add};
use crate::fence::{Fence, Stall};
use crate::memory::GuestMemory;

/// Offset of the ring in `struct virtq_avail`, bytes (virtio 1.2, 2.7.6).
const RING: u64 = 4;

/// Whether an error means that the host's file system is full, or a quota is used up.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// A disk's wait for free space. Dropping it lets the vCPUs run again.
#[derive(Debug)]
pub(super) struct SpaceWait {
    /// Requests that failed and are not back in the ring yet: sequence number and head.
    failed: Vec<(u64, u16)>,
    counters: Arc<BlockCounters>,
    _stall: Stall,
}

impl SpaceWait {
    pub(super) fn begin(fence: &Arc<Fence>, counters: Arc<BlockCounters>) -> Self {
        add(&counters.space_waits, 1);
        Self {
            failed: Vec::new(),
            counters,
            _stall: fence.stall(),
        }
    }

    /// Postpones a request. `sequence` is its position in the order in which requests were taken.
    pub(super) fn postpone(&mut self, sequence: u64, head: u16) {
        self.failed.push((sequence, head));
    }

    /// Whether requests have to be [requeued](Self::requeue) before the next one is taken.
    pub(super) fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Puts the failed requests back. No request may be in flight.
    ///
    /// With io_uring a later request may have succeeded, so the failed ones are not always the last
    /// that were taken, and their heads are written to the last slots. The driver cannot be using
    /// those slots: it has at most as many requests outstanding as the ring has entries.
    ///
    /// # Errors
    /// The ring is not in guest memory.
    pub(super) fn requeue(&mut self, queue: &mut Queue, memory: &GuestMemory) -> io::Result<()> {
        requeue(&mut self.failed, queue, memory)
    }
}

/// Puts requests back, each given by its sequence number and head. See [`SpaceWait::requeue`].
pub(super) fn requeue(
    requests: &mut Vec<(u64, u16)>,
    queue: &mut Queue,
    memory: &GuestMemory,
) -> io::Result<()> {
    requests.sort_unstable();
    while let Some((_, head)) = requests.pop() {
        let index = queue.next_avail().wrapping_sub(1);
        let offset = RING + u64::from(index % queue.size()) * 2;
        let slot = GuestAddress(queue.avail_ring().saturating_add(offset));
        memory
            .write_obj(head.to_le(), slot)
            .map_err(io::Error::other)?;
        queue.set_next_avail(index);
    }
    Ok(())
}

impl Drop for SpaceWait {
    fn drop(&mut self) {
        add(&self.counters.space_waits_ended, 1);
    }
}
