//! Detects that a live peer makes no progress. Pure: time and a counter are passed in.

use std::time::{Duration, Instant};

/// The longest wait while the counter of the link moves, as a multiple of the limit.
///
/// The counter covers all streams of a connection, so that a slow link with much buffered data does not
/// count as stalled. Without this bound, traffic on the fault stream alone could keep a stuck bulk
/// stream waiting for ever.
pub const PATIENCE: u32 = 10;

/// Watches one wait.
#[derive(Clone, Debug)]
pub struct StallDetector {
    limit: Duration,
    began: Instant,
    moved: Instant,
    counter: u64,
}

impl StallDetector {
    /// Starts to watch a wait at `now`, with the counter at `counter`.
    #[must_use]
    pub const fn new(now: Instant, limit: Duration, counter: u64) -> Self {
        Self {
            limit,
            began: now,
            moved: now,
            counter,
        }
    }

    /// The interval in which to check: a quarter of the limit.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.limit / 4
    }

    /// Takes the current value of the counter.
    ///
    /// # Errors
    /// Returns the time waited if the counter did not move for the limit, or the wait took
    /// [`PATIENCE`] times the limit.
    pub fn observe(&mut self, now: Instant, counter: u64) -> Result<(), Duration> {
        if counter != self.counter {
            self.counter = counter;
            self.moved = now;
        }
        let still = now.saturating_duration_since(self.moved);
        let waited = now.saturating_duration_since(self.began);
        if still >= self.limit {
            Err(still)
        } else if waited >= self.limit * PATIENCE {
            Err(waited)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(3);

    #[test]
    fn a_counter_that_rests_for_the_limit_is_a_stall() {
        let start = Instant::now();
        let mut detector = StallDetector::new(start, LIMIT, 5);
        assert_eq!(detector.observe(start + LIMIT / 2, 6), Ok(()));
        assert_eq!(detector.observe(start + LIMIT, 6), Ok(()));
        assert_eq!(detector.observe(start + LIMIT / 2 + LIMIT, 6), Err(LIMIT));
    }

    #[test]
    fn a_wait_ends_although_the_counter_moves() {
        let start = Instant::now();
        let mut detector = StallDetector::new(start, LIMIT, 0);
        let mut now = start;
        let mut looks = 0;
        let stall = loop {
            now += detector.interval();
            looks += 1;
            if let Err(stall) = detector.observe(now, looks) {
                break stall;
            }
            assert!(looks < 1000, "no end");
        };
        assert_eq!(stall, LIMIT * PATIENCE);
    }
}
