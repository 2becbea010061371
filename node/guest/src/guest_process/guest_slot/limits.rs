//! The VM's disk and network limits. They may arrive before the VM does.

use godwit_proto::cluster::ResourceLimits;
use godwit_vmm::guest::IoLimits;

use super::GuestSlot;
use crate::locked;

impl GuestSlot {
    pub(super) fn set_limits(&self, limits: ResourceLimits) {
        *locked(&self.io_limits) = IoLimits {
            disk_bytes_per_second: limits.disk_bytes_per_second,
            disk_requests_per_second: limits.disk_iops,
            network_bytes_per_second: limits.network_bytes_per_second,
        };
        self.apply_limits();
    }

    pub(super) fn apply_limits(&self) {
        // Held meanwhile, so that older limits cannot be applied after newer ones.
        let limits = locked(&self.io_limits);
        if let Ok(guest) = self.lease() {
            guest.set_io_limits(*limits);
        }
    }
}
