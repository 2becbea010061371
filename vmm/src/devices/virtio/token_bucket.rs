//! A token bucket that several consumers share fairly. The caller passes the current time.
//!
//! A consumer without debt may always spend, because the size of a request or frame is known only after it was taken.
//! What the balance does not cover becomes that consumer's debt. New tokens repay all debts in equal parts before they
//! refill the balance, so a consumer with large requests cannot starve one with small requests.

use std::time::{Duration, Instant};

/// The balance holds the tokens of at most this much time.
const BURST: Duration = Duration::from_millis(100);
/// Amounts are in billionths of a token, so that a rate times nanoseconds needs no rounding.
const SCALE: u128 = 1_000_000_000;

/// The default has no limit.
#[derive(Debug, Default)]
pub(super) struct TokenBucket {
    /// Tokens per second; 0 means no limit.
    rate: u64,
    balance: u128,
    /// Indexed by consumer.
    debts: Vec<u128>,
    refilled: Option<Instant>,
}

impl TokenBucket {
    /// Debts carry over to a new rate, and are canceled when the limit is lifted.
    pub(super) fn set_rate(&mut self, rate: u64, now: Instant) {
        self.refill(now);
        if std::mem::replace(&mut self.rate, rate) == 0 || rate == 0 {
            self.debts.clear();
            self.balance = self.capacity();
        }
        self.balance = self.balance.min(self.capacity());
    }

    /// Spends `tokens`. Returns whether `consumer` is in debt afterwards.
    pub(super) fn spend(&mut self, consumer: usize, tokens: u64, now: Instant) -> bool {
        if self.rate == 0 {
            return false;
        }
        self.refill(now);
        let cost = u128::from(tokens) * SCALE;
        let covered = cost.min(self.balance);
        self.balance -= covered;
        self.debts.resize(self.debts.len().max(consumer + 1), 0);
        let debt = &mut self.debts[consumer];
        *debt = debt.saturating_add(cost - covered);
        *debt > 0
    }

    /// An estimate of when the debt of `consumer` is repaid; `None` if it may spend now.
    pub(super) fn delay(&mut self, consumer: usize, now: Instant) -> Option<Duration> {
        self.refill(now);
        let debt = self.debts.get(consumer).filter(|debt| **debt > 0)?;
        // Debts exist only while the rate is not 0.
        let total = debt.saturating_mul(self.debtors());
        let nanos = u64::try_from(total.div_ceil(self.rate.into()));
        Some(Duration::from_nanos(nanos.unwrap_or(u64::MAX)))
    }

    fn refill(&mut self, now: Instant) {
        let last = self.refilled.unwrap_or(now);
        self.refilled = Some(now.max(last));
        let elapsed = now.saturating_duration_since(last);
        let mut income = elapsed.as_nanos().saturating_mul(self.rate.into());
        // Each round clears a debt or uses up the income.
        while let Some(part @ 1..) = income.checked_div(self.debtors()) {
            for debt in &mut self.debts {
                let repaid = part.min(*debt);
                *debt -= repaid;
                income -= repaid;
            }
        }
        self.balance = self.balance.saturating_add(income).min(self.capacity());
    }

    fn debtors(&self) -> u128 {
        self.debts.iter().filter(|debt| **debt > 0).count() as u128
    }

    fn capacity(&self) -> u128 {
        u128::from(self.rate) * BURST.as_nanos()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn bucket(rate: u64) -> (TokenBucket, Instant) {
        let (mut bucket, now) = (TokenBucket::default(), Instant::now());
        bucket.set_rate(rate, now);
        (bucket, now)
    }

    /// The tokens per second that greedy consumers with these request sizes get. The first always polls first.
    fn rates<const N: usize>(rate: u64, sizes: [u64; N]) -> [f64; N] {
        const SECONDS: u32 = 100;
        let (mut bucket, start) = bucket(rate);
        let mut spent = [0; N];
        for now in (0..SECONDS * 1000).map(|tick| start + tick * MS) {
            for (consumer, size) in sizes.into_iter().enumerate() {
                while bucket.delay(consumer, now).is_none() {
                    bucket.spend(consumer, size, now);
                    spent[consumer] += size;
                }
            }
        }
        spent.map(|tokens| tokens as f64 / f64::from(SECONDS))
    }

    #[test]
    fn the_long_run_rate_is_the_limit() {
        for (rate, size) in [(10, 1), (65_536, 60), (65_536, 65_550), (1 << 40, 1 << 31)] {
            let [seen] = rates(rate, [size]);
            assert!((seen / rate as f64 - 1.0).abs() < 0.02, "{rate}: {seen}");
        }
    }

    #[test]
    fn consumers_get_similar_shares_whatever_their_request_sizes() {
        let seen = rates(3_000_000, [1 << 20, 4096, 65_536]);
        assert!(seen.iter().all(|rate| *rate > 800_000.0), "{seen:?}");
        assert!((seen.iter().sum::<f64>() / 3e6 - 1.0).abs() < 0.02);
        assert!(rates(10, [1, 1]).iter().all(|rate| *rate > 4.9));
    }

    #[test]
    fn idle_time_earns_only_the_burst_and_a_larger_request_becomes_debt() {
        let (mut bucket, start) = bucket(1000);
        let now = start + Duration::from_secs(3600);
        assert!(!bucket.spend(0, 100, now));
        assert!(bucket.spend(0, 5000, now));
        assert_eq!(bucket.delay(0, now), Some(5000 * MS));
        assert_eq!(bucket.delay(0, now + 4999 * MS), Some(MS));
        assert_eq!(bucket.delay(0, now + 5000 * MS), None);
    }

    #[test]
    fn a_new_rate_applies_to_the_debt_and_lifting_the_limit_cancels_it() {
        let (mut bucket, now) = bucket(1_000_000);
        for _ in 0..2 {
            bucket.set_rate(1000, now);
            bucket.spend(0, 550, now);
        }
        assert_eq!(bucket.delay(0, now), Some(1000 * MS));
        bucket.set_rate(10_000, now + 500 * MS);
        assert_eq!(bucket.delay(0, now + 500 * MS), Some(50 * MS));
        bucket.set_rate(0, now + 500 * MS);
        assert!(!bucket.spend(0, u64::MAX, now + 500 * MS));
        assert_eq!(bucket.delay(0, now + 500 * MS), None);
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        for rate in [1, 1 << 40, u64::MAX] {
            let (mut bucket, start) = bucket(rate);
            for now in [start, start + Duration::from_secs(1 << 60), start] {
                for consumer in [0, 1, 0] {
                    assert!(bucket.spend(consumer, u64::MAX, now));
                    assert!(bucket.delay(consumer, now).is_some());
                }
            }
        }
    }
}
