//! Statistics of a network card, readable from any thread.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counters of one card since it was opened. "Receive" is the guest's view. Each counter is exact,
/// but they are not read at the same moment. Bytes are those of frames, without virtio headers.
#[derive(Debug, Default)]
pub(crate) struct NetCounters {
    pub(super) rx_packets: AtomicU64,
    pub(super) rx_bytes: AtomicU64,
    pub(super) rx_dropped: AtomicU64,
    /// How often receiving stopped because the guest had no buffers left.
    pub(super) rx_starved: AtomicU64,
    pub(super) tx_packets: AtomicU64,
    pub(super) tx_bytes: AtomicU64,
    pub(super) tx_dropped: AtomicU64,
    pub(super) rx_throttled: AtomicU64,
    pub(super) tx_throttled: AtomicU64,
    /// Frames with which the card itself announced the guest.
    pub(super) announced: AtomicU64,
}

macro_rules! readers {
    ($($(#[$doc:meta])* $name:ident),* $(,)?) => {
        impl NetCounters {
            $($(#[$doc])*
            pub(crate) fn $name(&self) -> u64 {
                self.$name.load(Ordering::Relaxed)
            })*
        }
    };
}

readers! {
    /// Frames delivered to the guest.
    rx_packets,
    /// Bytes delivered to the guest.
    rx_bytes,
    /// Frames from the tap that did not fit the guest's buffers, or arrived while the link was
    /// down.
    rx_dropped,
    /// Frames that the tap accepted.
    tx_packets,
    /// Bytes that the tap accepted.
    tx_bytes,
    /// Frames that the tap refused, that were invalid, or that were sent while the link was down.
    tx_dropped,
    /// How often receiving reached the rate limit.
    rx_throttled,
    /// How often sending reached the rate limit.
    tx_throttled,
}

/// Adds to a counter.
pub(super) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}
