//! The interface of a virtio device type. The transport does the rest: feature negotiation, queue
//! set-up, interrupts, configuration space, and saving and restoring all of these.
//!
//! ```text
//!            activate(Activation)
//!   Idle  ------------------------->  Active: worker threads own the queues
//!     ^                                 |
//!     +---------------------------------+
//!            quiesce() -> queues
//! ```
//!
//! A reset uses `quiesce`: the device completes the requests that it has begun, and its workers end and
//! return the queues. A pause uses `park`, which leaves the queues with the workers and reports their positions.

use std::error::Error;
use std::fmt::Display;
use std::ops::ControlFlow;
use std::sync::Arc;

use virtio_queue::{Queue, QueueT};
use vmm_sys_util::eventfd::EventFd;

use super::worker::WorkerControl;
use crate::devices::Pause;
use crate::interrupt::InterruptError;
use crate::memory::GuestMemory;

/// virtio device types (virtio 1.2, section 5).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u16)]
pub enum DeviceType {
    /// Network card (5.1).
    Net = 1,
    /// Block device (5.2).
    Block = 2,
    /// Console (5.3).
    Console = 3,
    /// Entropy source (5.4).
    Rng = 4,
    /// Memory balloon (5.5).
    Balloon = 5,
    /// SCSI host (5.6), with a CD-ROM drive.
    Scsi = 8,
    /// Input device (5.8).
    Input = 18,
    /// Memory device (5.15).
    Memory = 24,
}

/// Why a device could not start. The transport reports it to the driver as `DEVICE_NEEDS_RESET`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ActivateError {
    /// A worker thread or its eventfds could not be created.
    #[error("cannot start the worker thread for a {device:?} device")]
    Worker {
        /// The device that did not start.
        device: DeviceType,
        /// The kernel's error.
        #[source]
        source: std::io::Error,
    },
    /// The device cannot work with the set of queues that the driver enabled.
    #[error(
        "a {device:?} device was enabled with queues {enabled:?}; the driver must set up {need}"
    )]
    Queues {
        /// The device that did not start.
        device: DeviceType,
        /// Indices of the queues the driver enabled.
        enabled: Vec<u16>,
        /// What the device needs, in words.
        need: &'static str,
    },
}

/// Notifies the driver. Cheap to call from any worker.
pub(crate) trait VirtioInterrupt: Send + Sync {
    /// Announces used buffers in queue `queue`.
    ///
    /// # Errors
    /// [`InterruptError`] when the interrupt cannot be raised.
    fn used(&self, queue: u16) -> Result<(), InterruptError>;
    /// The eventfd with which the kernel can do what [`VirtioInterrupt::used`] does, until
    /// [`VirtioDevice::irqfds_changed`]. `None` without KVM or without an MSI-X vector.
    fn irqfd(&self, _queue: u16) -> Option<&EventFd> {
        None
    }
    /// Announces a change of the device configuration.
    ///
    /// # Errors
    /// [`InterruptError`] when the interrupt cannot be raised.
    fn config_changed(&self) -> Result<(), InterruptError>;
    /// Reports that the driver violated the rules (a ring loops, leaves memory, is overlong): sets
    /// `DEVICE_NEEDS_RESET` and notifies the driver (virtio 1.2, 2.1.2). `cause` is for the log.
    fn needs_reset(&self, cause: &str);
}

impl dyn VirtioInterrupt {
    /// Whether a worker goes on after it has `served` a queue. After an error, the device needs a reset.
    pub(super) fn continue_or_reset(&self, served: Result<(), impl Display>) -> ControlFlow<()> {
        match served {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => {
                self.needs_reset(&error.to_string());
                ControlFlow::Break(())
            }
        }
    }
}

/// A queue that the driver enabled, and the doorbell that makes the device process it.
pub(crate) struct ActiveQueue {
    /// Its index in the device.
    pub index: u16,
    /// The ring.
    pub queue: Queue,
    /// Signalled by the driver's doorbell. The transport signals it once after a restore.
    pub kick: EventFd,
}

impl ActiveQueue {
    pub(crate) fn position(&self) -> QueuePosition {
        QueuePosition {
            index: self.index,
            next_avail: self.queue.next_avail(),
            next_used: self.queue.next_used(),
        }
    }
}

/// Where a restored device continues in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QueuePosition {
    pub index: u16,
    pub next_avail: u16,
    pub next_used: u16,
}

/// Everything that a device needs to run.
pub(crate) struct Activation {
    /// Guest memory; the dirty log records writes through it.
    pub memory: GuestMemory,
    /// The negotiated features: a subset of [`VirtioDevice::features`] and the transport's bits.
    pub features: u64,
    /// The queues that the driver enabled, by rising index.
    pub queues: Vec<ActiveQueue>,
    /// Notifies the driver.
    pub interrupt: Arc<dyn VirtioInterrupt>,
}

impl Activation {
    /// The error of a `device` that cannot work with these queues.
    pub(super) fn wrong_queues(&self, device: DeviceType, need: &'static str) -> ActivateError {
        let enabled = self.queues.iter().map(|queue| queue.index).collect();
        ActivateError::Queues {
            device,
            enabled,
            need,
        }
    }

    /// Takes the queues for a `device` that has `N` and needs all of them.
    pub(super) fn take_queues<const N: usize>(
        &mut self,
        device: DeviceType,
        need: &'static str,
    ) -> Result<[ActiveQueue; N], ActivateError> {
        let error = self.wrong_queues(device, need);
        std::mem::take(&mut self.queues).try_into().or(Err(error))
    }
}

/// A virtio device type behind a transport.
pub(crate) trait VirtioDevice: Send {
    /// The device type that the driver sees.
    fn device_type(&self) -> DeviceType;
    /// Feature bits the device offers besides the transport's own (`VERSION_1`, ring features).
    fn features(&self) -> u64;
    /// The largest size of each queue, a power of two <= 32768; the slice's length is the number of
    /// queues.
    fn queue_sizes(&self) -> &[u16];
    /// Reads device configuration space. Bytes beyond its end read as zero.
    fn read_config(&self, offset: u64, data: &mut [u8]);
    /// Writes device configuration space. Writes to read-only bytes or beyond the end are ignored.
    fn write_config(&mut self, _offset: u64, _data: &[u8]) {}
    /// Starts the device on `activation.queues`; only called while idle.
    ///
    /// # Errors
    /// [`ActivateError`]; the device is then idle.
    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError>;
    /// The thread of an active device that has only one.
    fn worker(&self) -> Option<&dyn WorkerControl> {
        None
    }
    /// Called while active, when [`VirtioInterrupt::irqfd`] may have a different result.
    fn irqfds_changed(&self) {}
    /// Tells the workers to stop without waiting for them, so that the workers of all devices stop
    /// at the same time. [`VirtioDevice::quiesce`] always follows; it may also be called on its own.
    fn request_quiesce(&self) {
        if let Some(worker) = self.worker() {
            worker.request_stop();
        }
    }
    /// Stops the workers after they have completed every request that was taken off a ring. Returns
    /// the queues in their current state, by rising index; an empty vector when idle.
    fn quiesce(&mut self) -> Vec<ActiveQueue>;
    /// Parks the workers of an active device. A full pause may follow a light one, and ends with [`VirtioDevice::quiesce`].
    /// With `None`, the transport quiesces the device instead.
    fn park(&mut self, _pause: Pause) -> Option<Vec<QueuePosition>> {
        None
    }
    /// Continues after a light pause.
    fn unpark(&self) {
        if let Some(worker) = self.worker() {
            worker.unpark();
        }
    }
    /// Forgets what belongs to the driver, which resets the device (2.4); only called while idle.
    fn reset(&mut self) {}
    /// The device's own state, without configuration and rings, as an encoded record of
    /// `godwit_proto::state`; only called while idle or parked.
    fn save(&self) -> Vec<u8>;
    /// Restores the state that [`VirtioDevice::save`] returned, as untrusted input; only called
    /// while idle.
    ///
    /// # Errors
    /// The problem with the record; the device is then unchanged.
    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError>;
}

/// Why saved device state was refused.
#[derive(Debug, thiserror::Error)]
#[error("cannot restore a {device:?} device")]
pub struct RestoreError {
    /// The device that refused.
    pub device: DeviceType,
    /// What is wrong.
    #[source]
    pub source: Box<dyn Error + Send + Sync>,
}

impl RestoreError {
    pub(super) fn new(device: DeviceType, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        let source = source.into();
        Self { device, source }
    }
}
