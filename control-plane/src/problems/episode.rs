//! Joins the occurrences of a problem that comes and goes.

use std::time::Duration;

/// An episode ends when its problem has been absent for this long.
const MAX_GAP: Duration = Duration::from_secs(600);
/// Routine work, such as a drain and its return, causes a problem fewer times than this.
const FLAPPING_OCCURRENCES: u32 = 4;

/// The recent occurrences of one problem. Times are those of a monotonic clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct Episode {
    began: Duration,
    last_seen: Duration,
    is_present: bool,
    occurrences: u32,
    total: Duration,
    longest_gap: Duration,
}

impl Episode {
    /// Records whether the problem is present now.
    pub fn observe(&mut self, now: Duration, is_present: bool) {
        let elapsed = now.saturating_sub(self.last_seen);
        if !self.is_present && (self.occurrences == 0 || elapsed >= MAX_GAP) {
            *self = Self {
                began: now,
                last_seen: now,
                ..Self::default()
            };
        }
        if is_present {
            if self.is_present {
                self.total += elapsed;
            } else {
                self.occurrences = self.occurrences.saturating_add(1);
                self.longest_gap = self.longest_gap.max(now.saturating_sub(self.last_seen));
            }
            self.last_seen = now;
        }
        self.is_present = is_present;
    }

    /// For how long the problem has been present, in all of its occurrences.
    #[must_use]
    pub const fn total(&self) -> Duration {
        self.total
    }

    pub(super) const fn is_over(&self) -> bool {
        self.occurrences == 0
    }

    /// Whether the problem is present, and has lasted for `delay` or keeps returning. One that keeps returning may be absent
    /// when its delay is over, so half of that is enough.
    pub(super) fn is_due(&self, delay: Duration) -> bool {
        let is_flapping = self.occurrences >= FLAPPING_OCCURRENCES;
        self.is_present
            && (self.total >= delay || is_flapping && self.last_seen >= self.began + delay / 2)
    }

    /// The absence that shows that a recurring problem has ended.
    pub(super) fn quiet_time(&self) -> Duration {
        match self.occurrences {
            ..3 => Duration::ZERO,
            _ => self.longest_gap * 2,
        }
    }

    /// The receiver was told that the problem has ended, so its time so far does not count again.
    pub(super) const fn resolve(&mut self) {
        self.total = Duration::ZERO;
    }
}
