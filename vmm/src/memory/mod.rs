//! Guest memory: its layout and backing, its dirty log, and how it is filled on demand.

use vm_memory::GuestMemoryMmap;

mod absent;
pub(crate) mod backing;
mod dirty;
mod dirty_devices;
pub(crate) mod dirty_rate;
pub(crate) mod discard;
pub mod heap;
pub(crate) mod image;
pub(crate) mod io_ring;
pub(crate) mod iovec;
pub(crate) mod layout;
pub(crate) mod lazy;
pub(crate) mod missing;
pub mod post_copy;
pub mod ram;
mod shrinking_set;
pub(crate) mod size;
pub mod untracked;

pub use dirty::DirtyLog;
pub(crate) use dirty_devices::BitmapParts;
pub use dirty_devices::DeviceLog;
pub use ram::{GuestRam, HugePageSupport, HugePages, MemoryError};

/// The guest's memory, as devices and the loader see it. Every write through it marks the page in
/// the region's bitmap, from which the dirty log learns of writes by devices.
pub type GuestMemory = GuestMemoryMmap<DeviceLog>;
