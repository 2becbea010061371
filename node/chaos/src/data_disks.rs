//! The disks that a canary with `disks=N` has after its first. Unlike plugged disks they never leave, so every copy has them.

use godwit_proto::api::{Disk, Guest};

/// The ID of the disk with this index, from 1.
pub(crate) fn id(index: usize) -> String {
    format!("data{index}")
}

/// A canary's first disk and its data disks.
pub(crate) fn permanent(vm: &Guest) -> &[Disk] {
    let disks = vm.disks.iter().enumerate();
    let count = disks
        .take_while(|(index, disk)| *index == 0 || disk.id == id(*index))
        .count();
    &vm.disks[..count]
}
