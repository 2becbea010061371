//! Detects that this host was suspended. An [`Instant`] does not advance meanwhile, so messages from before seem to
//! have arrived just now.

use std::time::{Duration, Instant};

use crate::host::clock::boot_time;

/// The two clocks are read one after the other, so they differ a little even without a suspension.
const NOTICED: Duration = Duration::from_millis(50);

/// The last suspension of the host that was noticed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sleep {
    /// The total time that the host has been suspended.
    slept: Duration,
    woke: Option<Instant>,
}

impl Sleep {
    /// Starts to watch for suspensions.
    pub(crate) fn new() -> Self {
        Self {
            slept: slept(),
            woke: None,
        }
    }

    /// Checks whether the host was suspended since the last check.
    pub(crate) fn look(&mut self) {
        self.note(slept(), Instant::now());
    }

    fn note(&mut self, slept: Duration, now: Instant) {
        if slept.abs_diff(self.slept) > NOTICED {
            (self.slept, self.woke) = (slept, Some(now));
        }
    }

    /// Whether an [`Instant`] measures the time since `at` correctly: the host was not suspended since.
    pub(crate) fn has_counted_since(&self, at: Instant) -> bool {
        self.woke.is_none_or(|woke| at > woke)
    }
}

/// The total time that this host has been suspended since it was booted.
fn slept() -> Duration {
    let monotonic = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let seconds = u64::try_from(monotonic.tv_sec).unwrap_or(0);
    let nanos = u32::try_from(monotonic.tv_nsec).unwrap_or(0);
    boot_time().saturating_sub(Duration::new(seconds, nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_heard_before_a_sleep_is_old_however_often_one_looks() {
        let mut sleep = Sleep::new();
        let (slept, now) = (sleep.slept, Instant::now());
        let heard = now - Duration::from_millis(1);
        sleep.note(slept + Duration::from_millis(1), now);
        assert!(sleep.has_counted_since(heard), "nobody slept");
        let slept = slept + Duration::from_secs(3600);
        for _ in 0..3 {
            sleep.note(slept, now);
            assert!(!sleep.has_counted_since(heard));
        }
        assert!(sleep.has_counted_since(now + Duration::from_millis(1)));
    }
}
