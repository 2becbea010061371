//! Statistics of a disk, readable from any thread.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters of one disk since it was opened. Each is exact, but they are not read at the same
/// moment.
#[derive(Debug, Default)]
pub(crate) struct BlockCounters {
    pub(super) reads: AtomicU64,
    pub(super) read_bytes: AtomicU64,
    pub(super) writes: AtomicU64,
    pub(super) write_bytes: AtomicU64,
    pub(super) flushes: AtomicU64,
    pub(super) discards: AtomicU64,
    pub(super) rejected: AtomicU64,
    pub(super) io_errors: AtomicU64,
    pub(super) no_space: AtomicU64,
    pub(super) space_waits: AtomicU64,
    pub(super) space_waits_ended: AtomicU64,
    pub(super) throttled: AtomicU64,
}

macro_rules! readers {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        impl BlockCounters {
            $($(#[$doc])*
            pub(crate) fn $name(&self) -> u64 {
                self.$name.load(Ordering::Relaxed)
            })*
        }
    };
}

readers! {
    /// Reads that succeeded.
    reads,
    /// Bytes read.
    read_bytes,
    /// Writes that succeeded.
    writes,
    /// Bytes written.
    write_bytes,
    /// Flushes that succeeded.
    flushes,
    /// Discard requests that succeeded.
    discards,
    /// Requests that failed because the driver's request was invalid.
    rejected,
    /// Requests that failed because the host's storage failed.
    io_errors,
    /// The part of `io_errors` that failed because the host had no space left.
    no_space,
    /// How often the disk began to wait for free space on the host.
    space_waits,
    /// How many of those waits have ended.
    space_waits_ended,
    /// How often the disk reached a rate limit.
    throttled,
}

/// Adds to a counter.
pub(super) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}
