//! The bandwidth cap: a token bucket that allows a debt and then makes the sender wait until it is
//! paid off.
//!
//! [`Bucket`] is pure. The bulk streams of a link share a [`Cap`]. Faults and control are booked
//! but never wait, so bulk makes room for them.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::locked;

/// The part of a second's bytes that may be sent at once after a pause.
const BURST: Duration = Duration::from_millis(10);
/// The least burst: one write of bulk data must fit even at a low rate.
const MIN_BURST_BYTES: f64 = 16.0 * 1024.0;
/// The largest single write of a capped stream, in bytes.
const MAX_PIECE_BYTES: usize = 256 * 1024;
/// The lowest rate, in bytes per second. It bounds the wait for one piece.
pub const MIN_RATE: u64 = 16 * 1024;

/// A token bucket: `rate` bytes per second, and at most [`Bucket::burst_bytes`] after a pause.
#[derive(Debug)]
pub struct Bucket {
    rate: f64,
    /// Bytes that may be sent now; a debt if negative.
    credit: f64,
    at: Instant,
}

impl Bucket {
    /// A full bucket. A `rate` (bytes per second) below [`MIN_RATE`] is raised to it.
    #[must_use]
    pub fn new(now: Instant, rate: u64) -> Self {
        let rate = rate.max(MIN_RATE) as f64;
        let mut bucket = Self {
            rate,
            credit: 0.0,
            at: now,
        };
        bucket.credit = bucket.burst_bytes();
        bucket
    }

    /// The most bytes that may be sent at once after a pause: 10 ms at the rate, and at least
    /// 16 KiB.
    #[must_use]
    pub fn burst_bytes(&self) -> f64 {
        (self.rate * BURST.as_secs_f64()).max(MIN_BURST_BYTES)
    }

    /// The largest piece to book at once: a burst, at most 256 KiB.
    #[must_use]
    pub fn piece_bytes(&self) -> usize {
        (self.burst_bytes() as usize).min(MAX_PIECE_BYTES)
    }

    /// Books `bytes` and returns how long to wait before they may be sent.
    pub fn book(&mut self, now: Instant, bytes: usize) -> Duration {
        let earned = now.saturating_duration_since(self.at).as_secs_f64() * self.rate;
        self.credit = (self.credit + earned).min(self.burst_bytes());
        self.at = now.max(self.at);
        self.credit -= bytes as f64;
        Duration::from_secs_f64((-self.credit / self.rate).max(0.0))
    }
}

/// The cap that the bulk streams of a link share.
#[derive(Debug)]
pub(super) struct Cap(Mutex<Bucket>);

impl Cap {
    pub(super) fn new(rate: u64) -> Self {
        Self(Mutex::new(Bucket::new(Instant::now(), rate)))
    }

    /// The most bytes to write at once.
    pub(super) fn piece_bytes(&self) -> usize {
        locked(&self.0).piece_bytes()
    }

    /// Books bytes that are sent without waiting.
    pub(super) fn book(&self, bytes: usize) -> Duration {
        locked(&self.0).book(Instant::now(), bytes)
    }

    /// Books bytes and waits until they may be sent.
    pub(super) async fn spend(&self, bytes: usize) {
        let wait = self.book(bytes);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_sender_that_waits_as_told_keeps_the_rate() {
        let start = Instant::now();
        let mut now = start;
        let mut bucket = Bucket::new(now, 1_000_000);
        for _ in 0..1000 {
            now += bucket.book(now, 10_000);
        }
        let took = (now - start).as_secs_f64();
        // 10 MB at 1 MB/s, less the first burst of 16 KiB.
        assert!((took - (10.0 - 0.016_384)).abs() < 1e-3, "{took}");
    }

    #[test]
    fn a_pause_earns_no_more_than_a_burst() {
        let mut now = Instant::now();
        let mut bucket = Bucket::new(now, 100_000_000);
        now += Duration::from_secs(3600);
        assert_eq!(bucket.book(now, 1_000_000), Duration::ZERO);
        assert_eq!(bucket.book(now, 1_000_000), Duration::from_millis(10));
    }

    #[test]
    fn a_rate_below_the_minimum_is_raised_to_it() {
        let now = Instant::now();
        let wait = Bucket::new(now, 0).book(now, 16_384 + 1_000_000);
        assert_eq!(wait.as_secs(), 1_000_000 / MIN_RATE);
    }

    #[test]
    fn a_clock_that_steps_back_earns_nothing() {
        let now = Instant::now() + Duration::from_secs(10);
        let mut bucket = Bucket::new(now, 1_000_000);
        bucket.book(now, 16_384 + 5_000);
        let earlier = now - Duration::from_secs(5);
        assert_eq!(bucket.book(earlier, 0), Duration::from_millis(5));
        assert_eq!(bucket.book(now, 0), Duration::from_millis(5));
    }

    proptest! {
        #[test]
        fn no_interval_passes_more_than_rate_and_burst(
            rate in 20_000u64..10_000_000_000,
            steps in prop::collection::vec((0usize..300_000, 0u64..50_000), 1..200),
        ) {
            let start = Instant::now();
            let mut now = start;
            let mut bucket = Bucket::new(now, rate);
            let mut sent = 0.0;
            for (bytes, idle_us) in steps {
                now += Duration::from_micros(idle_us);
                now += bucket.book(now, bytes);
                sent += bytes as f64;
                let allowed = (now - start).as_secs_f64() * rate as f64 + bucket.burst_bytes();
                // The wait is rounded to nanoseconds, which is a few bytes for each step at the
                // highest rate.
                prop_assert!(sent <= allowed + 4096.0, "{sent} > {allowed}");
            }
        }
    }
}
