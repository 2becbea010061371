//! Guarantees a copy its share of the link and the disks (REP-21): the guest writes on credit, which the copy's progress earns.
//!
//! Writes that are not mirrored yet count too. They compete for the primary's disk, and may add to what must be copied.

use std::time::Duration;

use godwit_migration::forecast::COPY_PARTS;

const MAX_CREDIT: i64 = 8 << 20;
/// What the guest may write per second, however slow the copy is.
const MINIMUM_RATE: f64 = (1 << 20) as f64;
/// A copy that makes no progress for this long is not held up by the guest, which is then released.
const EXPIRY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct CopyShare {
    /// The credit that was used up at the time of the last progress, and since.
    spent: i64,
    progress_at: Duration,
    /// When the copy falls behind its rate limit. `None` before its first progress.
    behind_at: Option<Duration>,
    /// The bytes that the guest has added ahead of the copy, and that have not been deducted yet.
    added: u64,
}

impl CopyShare {
    pub(super) fn note_progress(&mut self, cost: u64, behind_at: Duration, now: Duration) {
        self.spent = (self.spent_at(now) - (cost / COPY_PARTS) as i64).max(0);
        (self.progress_at, self.behind_at) = (now, Some(behind_at));
    }

    pub(super) fn note_write(&mut self, cost: u64, now: Duration) {
        if self.is_enforced(now) {
            self.spent += cost as i64;
        }
    }

    pub(super) const fn note_added(&mut self, bytes: u64) {
        self.added += bytes;
    }

    /// The part of `bytes` that counts toward the rate limit. Otherwise a copy would never catch a guest that writes faster.
    pub(super) fn limited(&mut self, bytes: u64) -> u64 {
        let exempt = self.added.min(bytes);
        self.added -= exempt;
        bytes - exempt
    }

    pub(super) fn admits(&self, now: Duration) -> bool {
        !self.is_enforced(now) || self.spent_at(now) < MAX_CREDIT
    }

    fn spent_at(&self, now: Duration) -> i64 {
        self.spent - (now.saturating_sub(self.progress_at).as_secs_f64() * MINIMUM_RATE) as i64
    }

    fn is_enforced(&self, now: Duration) -> bool {
        self.behind_at
            .is_some_and(|at| (at..at + EXPIRY).contains(&now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_data_is_exempt_from_the_rate_limit_once() {
        let mut share = CopyShare::default();
        share.note_added(150);
        assert_eq!([100; 3].map(|bytes| share.limited(bytes)), [0, 50, 100]);
    }

    #[test]
    fn a_copy_gets_most_of_the_capacity_unless_it_is_rate_limited_or_stuck() {
        let (mut share, mut copied, mut now) = (CopyShare::default(), 0, Duration::ZERO);
        share.note_progress(0, now, now);
        // A link that carries 1 MiB in 10 ms, and prefers the guest.
        for _ in 0..1000 {
            now += Duration::from_millis(10);
            if share.admits(now) {
                share.note_write(1 << 20, now);
            } else {
                share.note_progress(1 << 20, now, now);
                copied += 1;
            }
        }
        assert!((750..800).contains(&copied), "{copied}");
        share.note_write(100 << 20, now);
        assert!(!share.admits(now) && share.admits(now + EXPIRY));
        share.note_progress(0, now + EXPIRY, now);
        assert!(share.admits(now) && !share.admits(now + EXPIRY));
    }
}
