//! virtio 1.2 devices behind the PCI transport.

pub(crate) mod balloon;
pub(crate) mod block;
pub(crate) mod cdrom;
pub(crate) mod chain;
pub mod console;
mod counter;
mod device;
pub(crate) mod input;
pub(crate) mod memory;
#[cfg(test)]
pub(crate) mod mock;
pub mod net;
pub(crate) mod rate_limiter;
mod requests;
mod ring;
pub(crate) mod rng;
mod scsi_host;
mod tap_probe;
#[cfg(test)]
mod testing;
mod token_bucket;
pub(crate) mod transport;
pub(crate) mod used;
pub(crate) mod worker;

pub(crate) use device::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
    VirtioInterrupt,
};
pub use tap_probe::is_multiqueue_tap;
