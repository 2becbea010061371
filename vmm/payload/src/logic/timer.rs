//! How an idle CPU programs its timer.
//!
//! The timer is always periodic, even for a single deadline: a one-shot timer that expires while the VM is being saved can
//! be lost, and the CPU would never wake.

/// Deadlines that are closer than this share one wakeup.
const MIN_SLEEP_NS: u64 = 1_000_000;
/// Fits the timer's 32-bit count.
const MAX_SLEEP_NS: u64 = 1_000_000_000;

/// The state of a CPU's timer. Programming it costs a VM exit, so methods return a period only if that is necessary.
#[derive(Debug, Default)]
pub(crate) struct Timer {
    /// 0 if it is stopped.
    period_ns: u64,
    /// The deadline that it was programmed for, and the CPU's tick count at that time.
    armed: Option<(u64, u64)>,
}

impl Timer {
    /// Ticks at a fixed period, or stops if that is 0.
    pub(crate) fn repeat(&mut self, period_ns: u64) -> Option<u64> {
        self.armed = None;
        (core::mem::replace(&mut self.period_ns, period_ns) != period_ns).then_some(period_ns)
    }

    /// Ticks at `deadline`. `ticks` counts the CPU's timer interrupts so far.
    pub(crate) fn wake_at(&mut self, deadline: u64, now: u64, ticks: u64) -> Option<u64> {
        if self.armed == Some((deadline, ticks)) {
            return None;
        }
        let left = deadline.saturating_sub(now);
        if left <= MIN_SLEEP_NS {
            return self.repeat(MIN_SLEEP_NS);
        }
        self.armed = Some((deadline, ticks));
        self.period_ns = left.min(MAX_SLEEP_NS);
        Some(self.period_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn the_timer_is_programmed_again_after_a_tick_but_not_after_other_interrupts() {
        let mut timer = Timer::default();
        assert_eq!(timer.wake_at(1500 * MS, 0, 0), Some(1000 * MS));
        assert_eq!(timer.wake_at(1500 * MS, 7 * MS, 0), None);
        assert_eq!(timer.wake_at(1500 * MS, 1000 * MS, 1), Some(500 * MS));
        assert_eq!(timer.repeat(0), Some(0));
        assert_eq!(timer.wake_at(1500 * MS, 1100 * MS, 1), Some(400 * MS));
    }

    #[test]
    fn close_deadlines_share_a_steady_tick() {
        let mut timer = Timer::default();
        assert_eq!(timer.wake_at(10, 0, 0), Some(MS));
        assert_eq!(timer.wake_at(MS + 10, MS, 1), None);
    }
}
