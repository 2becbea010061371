//! The hot plug controller, and the devices that add, remove and reclaim memory.

use rkyv::{Archive, Deserialize, Serialize};

use crate::record;
use crate::record::Kind;

/// The hot plug controller. In each mask, bits 0 to 31 are PCI slots, and bits 32 to 95 are vCPUs.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HotPlugState {
    /// Additions that the guest has not read.
    pub inserted: u128,
    /// Requests for removal that the guest has not read.
    pub removing: u128,
    /// What the guest may eject.
    pub requested: u128,
    /// What it has ejected, and no longer sees.
    pub ejected: u128,
}
record!(HotPlugState, Kind::HotPlug, version = 1);

/// A virtio balloon (virtio 1.2, 5.5.4).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BalloonState {
    /// The pages of 4 KiB that the guest is asked to give up.
    pub requested_pages: u32,
    /// The pages that it says it has given up.
    pub actual_pages: u32,
    /// The value that the guest expects to find in free pages.
    pub poison: u32,
}
record!(BalloonState, Kind::VirtioBalloon, version = 1);

/// A virtio memory device (virtio 1.2, 5.15).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryDeviceState {
    /// The blocks that the guest is asked to have.
    pub requested_blocks: u64,
    /// The blocks that it has, as ascending runs of (first block, blocks).
    pub plugged: Vec<(u64, u64)>,
}
record!(MemoryDeviceState, Kind::VirtioMemory, version = 1);
