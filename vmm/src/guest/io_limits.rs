//! Disk and network rate limits of a VM.

use std::sync::{Arc, Mutex};

use super::Guest;
use crate::devices::virtio::net::NetHandle;
use crate::devices::virtio::rate_limiter::RateLimiter;
use crate::locked;

/// The rate limits of a VM. 0 means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IoLimits {
    /// Reads plus writes, summed over all disks and CD-ROM drives. Discard and write-zeroes count no bytes.
    pub disk_bytes_per_second: u64,
    /// Requests of any type, summed over all disks and CD-ROM drives.
    pub disk_requests_per_second: u64,
    /// Bytes of Ethernet frames in each direction separately, summed over all NICs and queues.
    pub network_bytes_per_second: u64,
}

/// The limiters that the devices of one VM share.
#[derive(Default)]
pub(super) struct Limiters {
    current: Mutex<IoLimits>,
    pub(super) disk: Arc<RateLimiter>,
    pub(super) receive: Arc<RateLimiter>,
    pub(super) transmit: Arc<RateLimiter>,
}

impl Guest {
    /// Keeps the vCPUs out of the guest until the result is dropped. Another thread must be in [`Guest::wait`].
    #[must_use]
    pub fn stall(&self) -> impl Send + use<> {
        self.machine.shared.outside.fence.stall()
    }

    /// Sets the rate limits, in any state of the VM; they take effect within about 100 ms. They survive a reset, but
    /// are not part of the saved state. NICs do not use vhost-net while there is a network limit.
    pub fn set_io_limits(&self, limits: IoLimits) {
        let limiters = &self.machine.limiters;
        // Held throughout, so that concurrent calls cannot leave a mix of their limits.
        let mut current = locked(&limiters.current);
        if std::mem::replace(&mut *current, limits) == limits {
            return;
        }
        limiters.disk.set(
            limits.disk_bytes_per_second,
            limits.disk_requests_per_second,
        );
        limiters.receive.set(limits.network_bytes_per_second, 0);
        limiters.transmit.set(limits.network_bytes_per_second, 0);
        self.machine
            .cards()
            .iter()
            .for_each(NetHandle::limit_changed);
    }
}
