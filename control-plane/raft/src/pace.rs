//! Slows Raft's timers down on slow links.
//!
//! openraft's timeouts are fixed when it starts, but it gets all its timers from the runtime. [`PacedRuntime`] multiplies
//! every duration by a factor that follows the measured round trips. Instants stay real, so nothing that leases rely on
//! changes. Raft is safe with any timing, so the nodes need not agree on the factor, and could not while they lack a leader.
//!
//! The factor is global, because openraft calls the runtime without an instance. A daemon has one replica.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use tokio::time::{Instant, Sleep, Timeout};

/// The longest round trip at which Raft runs at full speed. It leaves 30 ms of a heartbeat's timeout for the hosts.
pub const FAST_ROUND_TRIP: Duration = Duration::from_millis(50);
/// The longest supported round trip. Beyond it, node heartbeats and client requests start to time out.
pub const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);
/// One step more than [`MAX_ROUND_TRIP`] needs, for jitter.
const MAX_FACTOR: u32 = 6;

static FACTOR: AtomicU32 = AtomicU32::new(1);

/// Adapts the timers of this process to the longest round trip to a member. Returns the factor by which they are slowed.
pub fn adapt_to_round_trip(round_trip: Duration) -> u32 {
    let factor = factor_for(round_trip);
    FACTOR.store(factor, Ordering::Relaxed);
    factor
}

fn factor_for(round_trip: Duration) -> u32 {
    let steps = round_trip.as_micros().div_ceil(FAST_ROUND_TRIP.as_micros());
    steps.clamp(1, MAX_FACTOR.into()) as u32
}

pub(super) fn factor() -> u32 {
    FACTOR.load(Ordering::Relaxed)
}

/// How long a nominal duration lasts at the current pace.
pub(super) fn paced(nominal: Duration) -> Duration {
    nominal.saturating_mul(factor())
}

/// A real instant, to which nominal durations are added.
#[derive(Clone, Copy, Debug)]
pub(super) struct PacedInstant {
    at: Instant,
    /// The factor when it was read. Otherwise `start + (now - start)` could use two different factors.
    factor: u32,
}

impl PacedInstant {
    pub(super) fn into_std(self) -> std::time::Instant {
        self.at.into_std()
    }
}

impl openraft_rt::Instant for PacedInstant {
    fn now() -> Self {
        Self {
            at: Instant::now(),
            factor: factor(),
        }
    }

    fn checked_add(&self, nominal: Duration) -> Option<Self> {
        let at = self.at.checked_add(nominal.checked_mul(self.factor)?)?;
        Some(Self { at, ..*self })
    }

    fn checked_sub(&self, nominal: Duration) -> Option<Self> {
        let at = self.at.checked_sub(nominal.checked_mul(self.factor)?)?;
        Some(Self { at, ..*self })
    }
}

impl PartialEq for PacedInstant {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Eq for PacedInstant {}

impl PartialOrd for PacedInstant {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PacedInstant {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.at.cmp(&other.at)
    }
}

impl Add<Duration> for PacedInstant {
    type Output = Self;

    fn add(self, nominal: Duration) -> Self {
        Self {
            at: self.at + nominal.saturating_mul(self.factor),
            ..self
        }
    }
}

impl Sub<Duration> for PacedInstant {
    type Output = Self;

    fn sub(self, nominal: Duration) -> Self {
        Self {
            at: self.at - nominal.saturating_mul(self.factor),
            ..self
        }
    }
}

impl Sub for PacedInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        (self.at - earlier.at) / earlier.factor
    }
}

impl AddAssign<Duration> for PacedInstant {
    fn add_assign(&mut self, nominal: Duration) {
        *self = *self + nominal;
    }
}

impl SubAssign<Duration> for PacedInstant {
    fn sub_assign(&mut self, nominal: Duration) {
        *self = *self - nominal;
    }
}

/// tokio, with paced timers.
#[derive(Debug)]
pub(super) struct PacedRuntime(TokioRuntime);

impl AsyncRuntime for PacedRuntime {
    type Instant = PacedInstant;
    type Sleep = Sleep;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type TimeoutError = tokio::time::error::Elapsed;
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn sleep(nominal: Duration) -> Sleep {
        tokio::time::sleep(paced(nominal))
    }

    fn sleep_until(deadline: PacedInstant) -> Sleep {
        tokio::time::sleep_until(deadline.at)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(nominal: Duration, work: F) -> Timeout<F> {
        tokio::time::timeout(paced(nominal), work)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: PacedInstant,
        work: F,
    ) -> Timeout<F> {
        tokio::time::timeout_at(deadline.at, work)
    }

    fn spawn<T>(work: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(work)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, work: F) -> T {
        self.0.block_on(work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timing;

    #[test]
    fn a_deadline_is_computed_correctly_when_the_factor_has_changed() {
        let start = PacedInstant {
            at: Instant::now(),
            factor: 1,
        };
        let now = PacedInstant {
            at: start.at + Duration::from_secs(3600),
            factor: 6,
        };
        assert_eq!(start + (now - start), now);
    }

    #[test]
    fn a_lan_runs_at_full_speed_and_a_heartbeat_outlasts_every_supported_round_trip() {
        assert_eq!(factor_for(Duration::ZERO), 1);
        assert_eq!(factor_for(FAST_ROUND_TRIP), 1);
        assert_eq!(factor_for(Duration::MAX), MAX_FACTOR);
        for round_trip in (0..=250).map(Duration::from_millis) {
            let timeout = Timing::default().heartbeat * factor_for(round_trip);
            assert!(timeout >= round_trip + Duration::from_millis(30));
        }
    }
}
