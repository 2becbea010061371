//! The number of queues of a VM's disks and NICs.

use rkyv::{Archive, Deserialize, Serialize};

use crate::api;
use crate::guest::DiskSpec;

/// How many queues each disk has, and how many queue pairs each NIC has.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queues {
    /// This many, 1 to [`Queues::MAX`].
    Fixed(u16),
    /// One per vCPU, up to [`Queues::PER_VCPU_LIMIT`].
    PerVcpu,
}

impl Queues {
    /// The most queues of a disk, or queue pairs of a NIC.
    pub const MAX: u16 = 16;
    /// The most that [`Queues::PerVcpu`] gives. Both ends of a migration derive the devices from it, so it must never change.
    pub const PER_VCPU_LIMIT: u16 = 8;

    /// Converts the value of an option or API field, in which 0 means one per vCPU.
    #[must_use]
    pub const fn requested(count: u16) -> Self {
        match count {
            0 => Self::PerVcpu,
            _ => Self::Fixed(count),
        }
    }

    /// The number for a VM with `vcpus` vCPUs.
    #[must_use]
    pub fn count(self, vcpus: u32) -> u16 {
        match self {
            Self::Fixed(count) => count,
            Self::PerVcpu => vcpus.clamp(1, Self::PER_VCPU_LIMIT.into()) as u16,
        }
    }
}

/// What VMs from before feature level 3 have.
impl Default for Queues {
    fn default() -> Self {
        Self::Fixed(1)
    }
}

impl DiskSpec {
    /// The number of request queues.
    #[must_use]
    pub fn queue_count(&self) -> u16 {
        self.queues.unwrap_or(1)
    }

    /// Sets the number of queues, except for a CD-ROM or the UEFI variables. One queue is not stored, so that older
    /// releases can read the VM.
    pub fn set_queue_count(&mut self, count: u16) {
        let is_cdrom = self.read_only && api::Disk::is_cdrom(&self.id);
        let is_multiqueue = count != 1 && !is_cdrom && self.id != Self::UEFI_VARIABLES;
        self.queues = is_multiqueue.then_some(count);
    }
}
