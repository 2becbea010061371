//! The disks that a canary with `disks=N` has after its first. Unlike plugged disks they never leave, so every copy has them.

use godwit_proto::api::{Disk, Guest};
use godwit_proto::guest::DiskSpec;

/// The ID of the disk with this index, from 1.
pub(crate) fn id(index: usize) -> String {
    format!("data{index}")
}

/// The hidden disk of a canary with `tpm=yes`. Only the canary can read its counter.
pub(crate) fn tpm_state(vm: &Guest) -> Option<&Disk> {
    vm.disks.iter().find(|disk| disk.id == DiskSpec::TPM_STATE)
}

/// A canary's first disk and its data disks.
pub(crate) fn permanent(vm: &Guest) -> &[Disk] {
    let disks = vm.disks.iter().enumerate();
    let count = disks
        .take_while(|(index, disk)| *index == 0 || disk.id == id(*index))
        .count();
    &vm.disks[..count]
}
