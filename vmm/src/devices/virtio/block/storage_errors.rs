//! Decides which errors of the host's storage are kept from the guest while the VM may still migrate away from them (HLT-18).

use std::io;
use std::time::{Duration, Instant};

/// How long requests are retried. It allows for the detection of the fault, and for a migration.
const RETRY_TIME: Duration = Duration::from_mins(2);
/// An error after this long without one begins a new outage.
const QUIET_TIME: Duration = Duration::from_secs(30);
/// The same if the retries have not helped, so that a bad block does not keep stalling the disk.
const QUIET_TIME_AFTER_FAILURE: Duration = Duration::from_mins(10);

/// Whether the storage has failed, and not the guest's request.
pub(super) fn is_storage_error(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    code.is_some_and(|code| ![libc::EFAULT, libc::EINVAL, libc::EOPNOTSUPP].contains(&code))
}

/// The times of the first and the last error of the latest outage.
#[derive(Debug, Default)]
pub(super) struct Outage(Option<(Instant, Instant)>);

impl Outage {
    /// Records an error. Returns whether to retry its request.
    pub(super) fn should_retry(&mut self, now: Instant, disk: &str, error: &io::Error) -> bool {
        let current = self
            .0
            .filter(|(first, last)| match *last - *first < RETRY_TIME {
                true => now - *last < QUIET_TIME,
                false => now - *last < QUIET_TIME_AFTER_FAILURE,
            });
        if current.is_none() {
            tracing::warn!(disk, %error, "disk I/O failed; retrying it for up to 2 minutes");
        }
        let first = current.map_or(now, |(first, _)| first);
        self.0 = Some((first, now));
        now - first < RETRY_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_end_after_two_minutes_and_resume_only_after_a_long_quiet() {
        let (mut outage, start) = (Outage::default(), Instant::now());
        let error = io::Error::from_raw_os_error(libc::EIO);
        let mut retries =
            |second| outage.should_retry(start + Duration::from_secs(second), "vda", &error);
        assert!(retries(0) && retries(20));
        assert!((100..220).all(&mut retries), "a new outage");
        assert!(!retries(220) && !retries(800));
        assert!(retries(1400));
    }
}
