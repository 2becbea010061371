//! What jobs need from the VM processes and their cgroups.

use std::path::PathBuf;

use godwit_proto::id::GuestId;

use super::Guests;
use super::control_group::Limits;
use crate::jobs::changes::ChangeRecords;

/// Enough for the index of a repository with 100 TiB of data.
const WORKER_LIMITS: Limits = Limits {
    memory_bytes: 16 << 30,
    may_swap: true,
    tasks: 256,
};

impl Guests {
    pub(crate) fn change_records(&self) -> ChangeRecords {
        ChangeRecords(self.data.change_records())
    }

    /// The directory of the process that runs a VM.
    pub(crate) fn running_dir(&self, guest: GuestId) -> Option<PathBuf> {
        self.running()
            .into_iter()
            .find(|process| process.guest == guest)
            .map(|process| process.dir)
    }

    /// Takes a worker out of the daemon's cgroup, whose CPU weight would let it starve the VMs.
    pub(crate) fn confine_worker(&self, pid: u32) {
        if let Some(Err(error)) = self
            .groups
            .as_ref()
            .map(|groups| groups.place(&format!("job-{pid}"), pid.cast_signed(), WORKER_LIMITS))
        {
            tracing::warn!(%error, "cannot put a worker process into a cgroup");
        }
    }

    /// Removes the cgroup of a worker that has exited.
    pub(crate) fn release_worker(&self, pid: u32) {
        if let Some(groups) = &self.groups {
            groups.remove(&format!("job-{pid}"));
        }
    }
}
