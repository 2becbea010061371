//! Large QUIC packets, carried as several datagrams (MIG-99).
//!
//! QUIC pays for a header, a cipher setup, bookkeeping and an acknowledgement per packet, which at 1,500 bytes costs more than
//! the bytes do. So a bulk connection makes packets of [`PACKET_BYTES`], and its socket sends each as one batch of fragments
//! that fit the path. The target's socket reassembles them. QUIC still encrypts, authenticates and retransmits whole packets,
//! so a lost or forged fragment is a lost packet and nothing more.
//!
//! A [`Probe`] finds out beforehand whether the target reassembles, and how large a datagram may be. On a path that turns out
//! to be lossy or slow, [`Suitability`] returns the connection to ordinary packets for good.

mod fragment;
mod probe;
mod socket;
mod suitability;

use std::sync::atomic::{AtomicBool, Ordering};

pub(super) use probe::Probe;
pub(super) use socket::Fragmenting;
pub(super) use suitability::Suitability;

/// The size of a large packet. With the headers of its fragments it fits one batch of the kernel (GSO). With their UDP, IP and
/// Ethernet headers it is still below 64 KiB, a common burst size of traffic shapers, which segment larger batches in software.
pub(super) const PACKET_BYTES: u16 = 62_000;
/// The smallest congestion window: a second packet keeps the link busy while the first is acknowledged.
pub(super) const MIN_WINDOW: u64 = 5 * PACKET_BYTES as u64 / 2;

/// The use of large packets by one connection, shared by its socket and its congestion controller.
#[derive(Debug)]
pub(super) struct LargePackets {
    /// The largest datagram that the path carried.
    pub(super) datagram_bytes: u16,
    /// How many packets the target may leave unacknowledged.
    pub(super) ack_threshold: u32,
    enabled: AtomicBool,
}

impl LargePackets {
    pub(super) const fn new(datagram_bytes: u16) -> Self {
        Self {
            datagram_bytes,
            ack_threshold: 0,
            enabled: AtomicBool::new(true),
        }
    }

    /// For a connection that only adds CPU time to another one. The first cannot save acknowledgements, because it must fill a slow
    /// link with two packets in flight.
    pub(super) const fn additional(datagram_bytes: u16) -> Self {
        Self {
            ack_threshold: 3,
            ..Self::new(datagram_bytes)
        }
    }

    fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Relaxed)
    }

    /// Makes the socket drop large packets. quinn has no call that lowers its MTU, but detects such a black hole within a few
    /// round trips, and then discovers the real MTU.
    pub(super) fn disable(&self, reason: &str) {
        if self.enabled.swap(false, Ordering::Relaxed) {
            tracing::debug!(reason, "a bulk connection returns to ordinary packets");
        }
    }
}
