//! Statistics of a network card, readable from any thread.

use crate::devices::virtio::counter::Counter;

/// Counters of one card since it was opened. "Receive" is the guest's view. Each counter is exact,
/// but they are not read at the same moment. Bytes are those of frames, without virtio headers.
#[derive(Debug, Default)]
pub(crate) struct NetCounters {
    /// Frames delivered to the guest.
    pub(crate) rx_packets: Counter,
    /// Bytes delivered to the guest.
    pub(crate) rx_bytes: Counter,
    /// Frames from the tap that did not fit the guest's buffers, or arrived while the link was
    /// down.
    pub(crate) rx_dropped: Counter,
    /// How often receiving stopped because the guest had no buffers left.
    pub(super) rx_starved: Counter,
    /// Frames that the tap accepted.
    pub(crate) tx_packets: Counter,
    /// Bytes that the tap accepted.
    pub(crate) tx_bytes: Counter,
    /// Frames that the tap refused, that were invalid, or that were sent while the link was down.
    pub(crate) tx_dropped: Counter,
    /// How often receiving reached the rate limit.
    pub(crate) rx_throttled: Counter,
    /// How often sending reached the rate limit.
    pub(crate) tx_throttled: Counter,
    /// Frames with which the card itself announced the guest.
    pub(super) announced: Counter,
}
