//! Postpones requests for which the host has no space (`ENOSPC`, `EDQUOT`), and stops the vCPUs meanwhile. Requests that are
//! [retried after an error](super::storage_errors) wait in the same way, but the vCPUs keep running.
//!
//! Postponed requests go back to the front of the available ring, in their original order, as if the
//! device had never taken them. A retry then takes them like any other request. A pause, a snapshot
//! or a migration need not wait for them. With virtio it saves no additional state, so any release can restore it.

use std::io;
use std::sync::Arc;

use super::counters::BlockCounters;
use super::frontend::{Frontend, Origin};
use crate::fence::{Fence, Stall};

/// Whether an error means that the host's file system is full, or a quota is used up.
pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// A disk's wait for free space. Dropping it lets the vCPUs run again.
#[derive(Debug, Default)]
pub(super) struct SpaceWait {
    /// Requests that failed and are not back in the ring yet.
    failed: Vec<Origin>,
    stall: Option<(Stall, Arc<BlockCounters>)>,
}

impl SpaceWait {
    /// Stops the vCPUs until the wait ends.
    pub(super) fn stall(&mut self, fence: &Arc<Fence>, counters: Arc<BlockCounters>) {
        counters.space_waits.add(1);
        self.stall = Some((fence.stall(), counters));
    }

    pub(super) const fn is_stalling(&self) -> bool {
        self.stall.is_some()
    }

    /// Postpones a request.
    pub(super) fn postpone(&mut self, origin: Origin) {
        self.failed.push(origin);
    }

    /// Whether requests have to be [requeued](Self::requeue) before the next one is taken.
    pub(super) fn has_failed(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Puts the failed requests back. No request may be in flight.
    ///
    /// # Errors
    /// A ring is not in guest memory.
    pub(super) fn requeue(&mut self, frontend: &mut dyn Frontend) -> io::Result<()> {
        frontend.requeue(&mut self.failed)
    }
}

impl Drop for SpaceWait {
    fn drop(&mut self) {
        if let Some((_, counters)) = &self.stall {
            counters.space_waits_ended.add(1);
        }
    }
}
