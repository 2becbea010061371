//! Statistics of a disk, readable from any thread.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::devices::virtio::counter::Counter;

/// Counters of one disk since it was opened. Each is exact, but they are not read at the same
/// moment.
#[derive(Debug, Default)]
pub(crate) struct BlockCounters {
    /// Reads that succeeded.
    pub(crate) reads: Counter,
    /// Bytes read.
    pub(crate) read_bytes: Counter,
    /// Writes that succeeded.
    pub(crate) writes: Counter,
    /// Bytes written.
    pub(crate) write_bytes: Counter,
    /// Flushes that succeeded.
    pub(crate) flushes: Counter,
    /// Discard requests that succeeded.
    pub(crate) discards: Counter,
    /// Requests that failed because the driver's request was invalid.
    pub(crate) rejected: Counter,
    /// Requests that failed because the host's storage failed.
    pub(crate) io_errors: Counter,
    /// The part of `io_errors` that failed because the host had no space left.
    pub(crate) no_space: Counter,
    /// How often the disk began to wait for free space on the host.
    pub(crate) space_waits: Counter,
    /// How many of those waits have ended.
    pub(crate) space_waits_ended: Counter,
    /// How often the disk reached a rate limit.
    pub(crate) throttled: Counter,
    /// The time since the guest last got an error of the host's storage.
    pub(crate) since_error: Wait,
    /// The time since such an error was last retried instead.
    pub(crate) since_retry: Wait,
    /// Unless this is 0, the worker starts no request.
    pub(crate) holds: AtomicU32,
    /// The host's storage has requests, and completes none.
    pub(crate) storage_wait: Wait,
    /// The guest has requests, and none is answered, for whatever reason.
    pub(super) answer_wait: Wait,
    /// The same for its flushes, while its reads may come from a cache.
    pub(super) flush_wait: Wait,
}

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

fn now_ms() -> u64 {
    EPOCH.elapsed().as_millis() as u64 + 1
}

/// The start of a wait, in milliseconds from [`EPOCH`], or 0. Only the disk's worker changes it.
#[derive(Debug, Default)]
pub(crate) struct Wait(AtomicU64);

impl Wait {
    /// How long it has lasted.
    pub(crate) fn time(&self) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            since => Duration::from_millis(now_ms().saturating_sub(since)),
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.0.load(Ordering::Relaxed) != 0
    }

    /// How many milliseconds it has lasted, at least 1; 0 if it is not active.
    pub(crate) fn millis(&self) -> u64 {
        (self.time().as_millis() as u64).max(self.is_active().into())
    }

    pub(super) fn restart(&self) {
        self.0.store(now_ms(), Ordering::Relaxed);
    }

    /// Begins, continues or ends it.
    pub(crate) fn set(&self, is_waiting: bool) {
        if is_waiting != self.is_active() {
            let since = if is_waiting { now_ms() } else { 0 };
            self.0.store(since, Ordering::Relaxed);
        }
    }
}

impl BlockCounters {
    /// How long the guest has waited without an answer.
    pub(crate) fn stall_time(&self) -> Duration {
        self.answer_wait.time().max(self.flush_wait.time())
    }
}
