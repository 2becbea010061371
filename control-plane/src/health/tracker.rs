//! Turns the samples of a node's probes into conditions that neither flicker nor miss a fault that comes and goes (HLT-06).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use godwit_proto::cluster::{Condition, Fault};

/// A fault is reported when it is in this many samples within the window.
const MIN_SAMPLES: usize = 3;
const WINDOW: Duration = Duration::from_secs(20);
/// It is cleared after this long without it, times four for each time that it has come back.
const FIRST_HOLD: Duration = Duration::from_secs(5);
const MAX_HOLD: Duration = Duration::from_secs(300);
/// A fault that returns after a longer absence is a new one.
const FLAP_MEMORY: Duration = Duration::from_secs(900);

/// Faults, each with what was measured.
pub type Faults = BTreeMap<Fault, String>;

/// The recent faults of one node. It expects a sample about every second, on a monotonic clock.
#[derive(Debug, Default)]
pub struct Tracker(BTreeMap<Fault, History>);

#[derive(Debug, Default)]
struct History {
    /// The times of the latest samples with the fault, the newest first.
    seen: VecDeque<Duration>,
    /// Set while it is reported. The first measurement stays, because each change would be a log entry.
    detail: Option<String>,
    recurrences: u32,
}

impl Tracker {
    /// Starts with the conditions that were committed before the daemon started, so that a restart clears none early.
    #[must_use]
    pub fn resume(now: Duration, conditions: &[Condition]) -> Self {
        let own = conditions.iter().filter(|one| one.fault != Fault::Silent);
        let histories = own.map(|condition| {
            let history = History {
                seen: [now].into(),
                detail: Some(condition.detail.clone()),
                recurrences: 1,
            };
            (condition.fault, history)
        });
        Self(histories.collect())
    }

    /// Adds a sample, and returns the faults to report.
    pub fn update(&mut self, now: Duration, sample: Faults) -> Faults {
        for (fault, detail) in sample {
            let history = self.0.entry(fault).or_default();
            history.seen.push_front(now);
            history.seen.truncate(MIN_SAMPLES);
            if history
                .seen
                .get(MIN_SAMPLES - 1)
                .is_some_and(|first| now <= *first + WINDOW)
            {
                history.detail.take_if(|_| fault.has_exact_detail());
                history.detail.get_or_insert(detail);
            }
        }
        self.0.retain(|_, history| {
            let absence = now.saturating_sub(history.seen[0]);
            let hold = FIRST_HOLD.saturating_mul(4_u32.saturating_pow(history.recurrences));
            if absence >= hold.min(MAX_HOLD) && history.detail.take().is_some() {
                history.recurrences += 1;
            }
            absence < FLAP_MEMORY
        });
        let reported = self
            .0
            .iter()
            .filter_map(|(fault, history)| Some((*fault, history.detail.clone()?)));
        reported.take(Condition::MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which the fault begins or ceases to be reported.
    fn changes(seconds: u64, is_present: impl Fn(u64) -> bool) -> Vec<u64> {
        let (mut tracker, mut was_reported) = (Tracker::default(), false);
        let changed = (0..seconds).filter(|second| {
            let sample = is_present(*second).then(|| (Fault::Cpu, second.to_string()));
            let reported =
                tracker.update(Duration::from_secs(*second), sample.into_iter().collect());
            std::mem::replace(&mut was_reported, !reported.is_empty()) != was_reported
        });
        changed.collect()
    }

    #[test]
    fn a_brief_fault_is_not_reported_and_a_lasting_one_is_until_it_ends() {
        assert_eq!(changes(100, |second| (10..12).contains(&second)), [0; 0]);
        assert_eq!(changes(100, |second| (10..40).contains(&second)), [12, 44]);
    }

    #[test]
    fn a_fault_that_comes_and_goes_settles_into_one_condition() {
        for (down, period) in [(1, 2), (1, 8), (3, 6), (5, 30), (10, 120)] {
            let changes = changes(3600, |second| second % period < down);
            assert!(
                changes.len() % 2 == 1 && changes.len() <= 7,
                "{down} of {period} s: {changes:?}"
            );
        }
    }
}
