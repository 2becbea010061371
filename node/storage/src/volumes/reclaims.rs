//! Remembers the space of deleted copies until the pool reports it. XFS, Btrfs, ZFS and Ceph free it in the background (RET-04).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use godwit_proto::id::PoolId;

use super::growth::locked;

/// Twice the commit interval of Btrfs. Space that a file system snapshot holds never appears.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The last reclaim in each pool.
#[derive(Debug, Default)]
pub(crate) struct Reclaims(Mutex<BTreeMap<PoolId, Arc<Mutex<Reclaim>>>>);

impl Reclaims {
    /// It is held from finding the file of a retained copy until that is renamed or deleted.
    pub(super) fn lock_of(&self, pool: PoolId) -> Arc<Mutex<Reclaim>> {
        locked(&self.0).entry(pool).or_default().clone()
    }
}

#[derive(Debug, Default)]
pub(super) struct Reclaim {
    /// Deleted, and not yet reported as free.
    pending_bytes: u64,
    /// The last measurement.
    free_bytes: u64,
    /// The free space that the deletions were to reach.
    wanted_bytes: u64,
    deadline: Option<Instant>,
}

impl Reclaim {
    pub(super) fn note_deletion(&mut self, bytes: u64, wanted_bytes: u64, now: Instant) {
        self.pending_bytes = self.pending_bytes.saturating_add(bytes);
        (self.wanted_bytes, self.deadline) = (wanted_bytes, Some(now + MAX_DELAY));
    }

    /// Takes a measurement, and returns it with the bytes that are still to appear.
    pub(super) fn observe(&mut self, free_bytes: u64, now: Instant) -> u64 {
        let appeared = free_bytes.saturating_sub(self.free_bytes);
        self.pending_bytes = self.pending_bytes.saturating_sub(appeared);
        // Concurrent writes hide a part of what appears.
        if free_bytes >= self.wanted_bytes || self.deadline.is_none_or(|at| now >= at) {
            self.pending_bytes = 0;
        }
        self.free_bytes = free_bytes;
        free_bytes.saturating_add(self.pending_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_bytes_count_as_free_until_they_appear_or_are_overdue() {
        let now = Instant::now();
        for (free, at) in [(90, now), (15, now + MAX_DELAY)] {
            let mut reclaim = Reclaim::default();
            assert_eq!(reclaim.observe(10, now), 10);
            reclaim.note_deletion(100, 20, now);
            assert_eq!(reclaim.observe(10, now), 110);
            assert_eq!(reclaim.observe(15, now), 110);
            assert_eq!(reclaim.observe(free, at), free);
            assert_eq!(reclaim.observe(5, at), 5);
        }
    }
}
