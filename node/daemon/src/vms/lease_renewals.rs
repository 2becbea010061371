//! How punctually this node's lease is renewed, for metrics.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::threads::locked;

/// The renewals of the lease since the daemon started. Times are those of [`boot_time`](crate::host::clock::boot_time).
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewals(Mutex<Renewals>);

#[derive(Debug, Default)]
struct Renewals {
    ends_at: Option<Duration>,
    late: u64,
}

impl LeaseRenewals {
    /// Notes at `now` that a lease was renewed for `valid_for`, counted from `asked`. It is late if less than half of that
    /// time was left: renewals come more often.
    pub(crate) fn renewed(&self, asked: Duration, now: Duration, valid_for: Duration) {
        let mut renewals = self.renewals();
        let is_late = |ends_at: Duration| ends_at < now + valid_for / 2;
        renewals.late += u64::from(renewals.ends_at.is_some_and(is_late));
        renewals.ends_at = Some(asked + valid_for);
    }

    /// How many renewals were late.
    pub(crate) fn late(&self) -> u64 {
        self.renewals().late
    }

    /// How long the lease is valid from `now` on; zero without one.
    pub(crate) fn left(&self, now: Duration) -> Duration {
        let ends_at = self.renewals().ends_at;
        ends_at.unwrap_or_default().saturating_sub(now)
    }

    fn renewals(&self) -> MutexGuard<'_, Renewals> {
        locked(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_is_late_when_half_of_the_lease_has_passed() {
        let s = Duration::from_secs;
        let renewals = LeaseRenewals::default();
        assert_eq!(renewals.left(s(100)), Duration::ZERO);
        renewals.renewed(s(100), s(101), s(10));
        assert_eq!((renewals.late(), renewals.left(s(102))), (0, s(8)));
        renewals.renewed(s(103), s(104), s(10));
        assert_eq!((renewals.late(), renewals.left(s(104))), (0, s(9)));
        renewals.renewed(s(108), s(109), s(10));
        assert_eq!((renewals.late(), renewals.left(s(109))), (1, s(9)));
        assert_eq!(renewals.left(s(200)), Duration::ZERO, "it has lapsed");
        renewals.renewed(s(200), s(200), s(10));
        assert_eq!(renewals.late(), 2);
    }
}
