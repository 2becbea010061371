//! One guest, on KVM or on a software processor: memory, vCPUs, devices, boot, pause, save, restore.
//!
//! This crate runs exactly one virtual machine inside one process, with threads and no async runtime.
//! It knows nothing of other hosts: `godwit-migration` moves guests, through what this crate offers
//! (pause, save, the dirty log, userfaultfd).
//!
//! Guests, disks and saved state are untrusted. Invalid input from them ends in an error that names the
//! cause, never in a panic. A guest can also cause any number of log messages, so the subscriber that
//! collects them (`tracing`) has to limit the rate of each.

mod boot;
mod config;
pub mod devices;
pub mod guest;
pub mod jail;
pub mod kvm;
pub mod memory;
pub mod opened;
pub mod payload;
pub mod processor;
pub mod secure_boot;
#[cfg(test)]
mod testing;
pub mod vcpu;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use devices::tpm;
pub use godwit_cpuid as cpu;
pub use godwit_emulator as software;
use godwit_vcpu_interface::{bus, fence, interrupt};

/// Locks `mutex`, also after a thread has panicked while it held it.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
