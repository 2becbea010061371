//! The one way in which tests wait: for a condition, or while one must hold.

use std::fmt::{Debug, Display};
use std::thread;
use std::time::{Duration, Instant};

/// Longer than any step of a test takes, even on a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one check: a `bool`, an `Option`, or a `Result` whose error says what was seen instead.
pub trait Observation {
    /// What the wait returns.
    type Value;

    /// # Errors
    /// The condition does not hold.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Observation for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        observed(self, self)
    }
}

impl<T> Observation for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "nothing".into())
    }
}

impl<T, E: Display> Observation for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// A condition together with what a failure should show.
///
/// # Errors
/// The condition does not hold.
pub fn observed(holds: bool, seen: impl Debug) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| format!("{seen:?}"))
}

/// Repeats `check` until it succeeds, and returns its value. `check` should only observe: repeating the action under test
/// hides its failures.
///
/// # Panics
/// [`TIMEOUT`] has passed.
#[track_caller]
pub fn until<O: Observation>(what: &str, check: impl FnMut() -> O) -> O::Value {
    until_within(TIMEOUT, what, check)
}

/// As [`until`], for what takes longer, such as booting Linux.
///
/// # Panics
/// `limit` has passed.
#[track_caller]
pub fn until_within<O: Observation>(
    limit: Duration,
    what: &str,
    mut check: impl FnMut() -> O,
) -> O::Value {
    let start = Instant::now();
    loop {
        let waited = start.elapsed();
        match check().into_result() {
            Ok(value) => return value,
            Err(seen) => assert!(
                start.elapsed() < limit,
                "timed out after {limit:?} waiting until {what}; last seen: {seen}"
            ),
        }
        pause(waited, start.elapsed() - waited);
    }
}

/// Checks that something does not happen: `check` must succeed from now until `period` has passed.
///
/// # Panics
/// A check fails.
#[track_caller]
pub fn stays_true<O: Observation>(period: Duration, what: &str, mut check: impl FnMut() -> O) {
    let start = Instant::now();
    loop {
        let waited = start.elapsed();
        if let Err(seen) = check().into_result() {
            panic!("after {waited:?} it is not true that {what}; seen: {seen}");
        }
        if waited >= period {
            return;
        }
        pause(waited, start.elapsed() - waited);
    }
}

/// Short waits end promptly, and in long ones a check that starts a process takes only a few percent of a core.
fn pause(waited: Duration, check_time: Duration) {
    let longest = (check_time * 50).clamp(Duration::from_millis(10), Duration::from_millis(200));
    thread::sleep((waited / 4).clamp(Duration::from_micros(100), longest));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(wait: fn()) -> String {
        let panic = std::panic::catch_unwind(wait).unwrap_err();
        *panic.downcast().unwrap()
    }

    #[test]
    fn a_wait_returns_the_first_value_or_says_what_it_last_saw() {
        let mut values = [None, None, Some(7), Some(8)].into_iter();
        assert_eq!(until("a value", || values.next().unwrap()), 7);
        let text = failure(|| until_within(Duration::ZERO, "it runs", || observed(false, "off")));
        assert!(
            text.ends_with("until it runs; last seen: \"off\""),
            "{text}"
        );
    }

    #[test]
    fn a_condition_must_hold_for_the_whole_period() {
        let (start, period) = (Instant::now(), Duration::from_millis(20));
        stays_true(period, "it runs", || true);
        assert!(start.elapsed() >= period);
        let text = failure(|| {
            let mut states = [true, true, false].into_iter();
            stays_true(TIMEOUT, "it runs", || states.next().unwrap());
        });
        assert!(text.contains("not true that it runs"), "{text}");
    }
}
