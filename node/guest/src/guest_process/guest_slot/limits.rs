//! The VM's disk and network limits. They may arrive before the VM does.

use std::sync::PoisonError;

use godwit_proto::cluster::ResourceLimits;
use godwit_vmm::guest::IoLimits;

use super::GuestSlot;

impl GuestSlot {
    pub(super) fn set_limits(&self, limits: ResourceLimits) {
        *self
            .io_limits
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = IoLimits {
            disk_bytes_per_second: limits.disk_bytes_per_second,
            disk_requests_per_second: limits.disk_iops,
            network_bytes_per_second: limits.network_bytes_per_second,
        };
        self.apply_limits();
    }

    pub(super) fn apply_limits(&self) {
        // Held meanwhile, so that older limits cannot be applied after newer ones.
        let limits = self
            .io_limits
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Ok(guest) = self.lease() {
            guest.set_io_limits(*limits);
        }
    }
}
