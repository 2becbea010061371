//! Guest memory: its layout and backing, the log of writes by devices, and how it is filled on demand.

use std::sync::{Mutex, MutexGuard, PoisonError};

use vm_memory::GuestMemoryMmap;

mod absent;
pub mod backing;
mod dirty_devices;
pub mod dirty_rate;
pub mod discard;
pub mod disk_hints;
pub mod heap;
pub mod image;
pub mod layout;
pub mod lazy;
pub mod missing;
pub mod post_copy;
pub mod ram;
mod shrinking_set;
pub mod size;
mod slot;
pub mod untracked;

pub use dirty_devices::BitmapParts;
pub use dirty_devices::DeviceLog;
pub use ram::{GuestRam, HugePageSupport, HugePages, MemoryError};
pub use slot::MemorySlot;

/// The guest's memory, as devices and the loader see it. Every write through it marks the page in
/// the region's bitmap, from which the dirty log learns of writes by devices.
pub type GuestMemory = GuestMemoryMmap<DeviceLog>;

/// Locks `mutex`, also after a thread has panicked with it.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
