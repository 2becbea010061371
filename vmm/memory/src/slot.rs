//! A range of guest memory and its mapping in this process.

/// Guest memory as KVM maps it: one contiguous range of guest and of host addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySlot {
    /// The slot's number.
    pub slot: u32,
    /// First guest physical address; page-aligned.
    pub guest_address: u64,
    /// Length in bytes; whole pages.
    pub len: u64,
    /// The slot's first page, counted over all slots; a multiple of 64.
    pub first_page: u64,
    /// Address in this process.
    pub host_address: u64,
    /// Bytes at its start where the guest finds a device instead. If there are any, the slot is for firmware, and the guest
    /// can only read the rest.
    pub device_bytes: u64,
}

impl MemorySlot {
    /// Whether the guest can write to the slot, so that it has a log of that.
    pub const fn is_logged(&self) -> bool {
        self.device_bytes == 0
    }
}
