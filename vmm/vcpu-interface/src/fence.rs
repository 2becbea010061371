//! A deadline after which a guest makes no progress, even if the process that should stop it is late.
//!
//! With a lease, a process may run a guest only until the lease expires, and has to stop it by then. If the
//! process itself is stalled at that moment (a signal, a busy or sleeping host), it resumes after the
//! deadline and would run the guest until it checks the clock. So vCPUs check the deadline before each entry
//! into the guest, and disks before each request. An entry or a request that began before the deadline may
//! end after it.
//!
//! A device that cannot continue can also keep the vCPUs out of the guest, with a [`Stall`].

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// How often a waiting thread checks whether the fence is open again.
pub const LOOK: Duration = Duration::from_millis(5);
const NEVER: u64 = u64::MAX;

/// The deadline in `CLOCK_BOOTTIME`, which also counts while the host sleeps; or none.
pub struct Fence {
    until: AtomicU64,
    /// The number of [`Stall`]s.
    stalls: AtomicU32,
    /// Interrupts the vCPUs: one that is in the guest does not check the fence.
    kick: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

/// Keeps the vCPUs out of the guest until it is dropped. Devices keep running.
#[derive(Debug)]
pub struct Stall(Arc<Fence>);

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.stalls.fetch_sub(1, Ordering::AcqRel);
    }
}

impl fmt::Debug for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fence")
            .field("until", &self.until)
            .field("stalls", &self.stalls)
            .finish_non_exhaustive()
    }
}

impl Default for Fence {
    /// A fence without a deadline.
    fn default() -> Self {
        Self {
            until: AtomicU64::new(NEVER),
            stalls: AtomicU32::new(0),
            kick: OnceLock::new(),
        }
    }
}

impl Fence {
    /// Closes the fence from `until` on; `None` removes the deadline.
    pub fn set(&self, until: Option<Duration>) {
        let until = until.map_or(NEVER, |until| {
            u64::try_from(until.as_nanos()).unwrap_or(NEVER)
        });
        self.until.store(until, Ordering::Release);
    }

    /// Sets how the vCPUs are interrupted when a stall begins. Only the first call counts.
    pub fn kick_with(&self, kick: impl Fn() + Send + Sync + 'static) {
        self.kick.get_or_init(|| Box::new(kick));
    }

    /// Stops the vCPUs until the result is dropped. Does not wait for them.
    pub fn stall(self: &Arc<Self>) -> Stall {
        self.stalls.fetch_add(1, Ordering::AcqRel);
        if let Some(kick) = self.kick.get() {
            kick();
        }
        Stall(self.clone())
    }

    /// Whether a device keeps the vCPUs out of the guest.
    pub fn is_stalled(&self) -> bool {
        self.stalls.load(Ordering::Acquire) > 0
    }

    /// Whether the deadline has passed.
    #[inline]
    pub fn is_closed(&self) -> bool {
        let until = self.until.load(Ordering::Acquire);
        // Most guests have no deadline: spare them the clock.
        until != NEVER && now_ns() >= until
    }

    /// The time until the deadline, if there is one.
    pub fn time_left(&self) -> Option<Duration> {
        let until = self.until.load(Ordering::Acquire);
        (until != NEVER).then(|| Duration::from_nanos(until.saturating_sub(now_ns())))
    }

    /// Waits until the fence is open and returns true, or returns false as soon as `give_up` does.
    pub fn wait_open(&self, give_up: impl Fn() -> bool) -> bool {
        while !give_up() {
            if !self.is_closed() {
                return true;
            }
            std::thread::sleep(LOOK);
        }
        false
    }
}

fn now_ns() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    let (seconds, nanos) = (now.tv_sec.cast_unsigned(), now.tv_nsec.cast_unsigned());
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_closed_from_its_moment_on_and_opens_with_a_later_one() {
        let fence = Fence::default();
        assert!(!fence.is_closed());
        let now = Duration::from_nanos(now_ns());
        fence.set(Some(now));
        assert!(fence.is_closed());
        assert!(!fence.wait_open(|| true));
        fence.set(Some(now + Duration::from_secs(3600)));
        assert!(fence.wait_open(|| false));
        fence.set(Some(Duration::MAX));
        assert!(!fence.is_closed());
        fence.set(None);
        assert!(!fence.is_closed());
    }
}
