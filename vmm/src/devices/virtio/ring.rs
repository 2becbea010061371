//! A ring whose requests are answered one after the other, as that of a slow device.

use virtio_queue::QueueT;

use super::chain::{Chain, ChainError};
use super::used::UsedChains;
use super::{ActiveQueue, VirtioInterrupt};
use crate::interrupt::InterruptError;
use crate::memory::GuestMemory;

/// Why a ring cannot be served; the device then needs a reset.
#[derive(Debug, thiserror::Error)]
pub(super) enum RingError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("ring: {0}")]
    Ring(#[from] virtio_queue::Error),
    #[error("memory: {0}")]
    Memory(#[from] vm_memory::GuestMemoryError),
}

pub(super) struct Ring {
    pub(super) active: ActiveQueue,
    used: UsedChains,
}

impl Ring {
    pub(super) fn new(active: ActiveQueue) -> Self {
        Self {
            active,
            used: UsedChains::default(),
        }
    }

    /// How many requests it can hold.
    pub(super) fn size(&self) -> u16 {
        self.active.queue.size()
    }

    /// Takes the next chain; false when the driver will notify the device of it.
    pub(super) fn pop(
        &mut self,
        chain: &mut Chain,
        memory: &GuestMemory,
    ) -> Result<bool, RingError> {
        let queue = &mut self.active.queue;
        Ok(chain.pop(queue, memory)?
            || queue.enable_notification(memory)? && chain.pop(queue, memory)?)
    }

    /// Returns a chain of whose buffers `written` bytes were written.
    pub(super) fn give_back(
        &mut self,
        chain: &Chain,
        memory: &GuestMemory,
        written: usize,
    ) -> Result<(), RingError> {
        let queue = &mut self.active.queue;
        Ok(self.used.add(queue, memory, chain.head, written as u32)?)
    }

    /// Raises an interrupt for the chains that were returned since the last one, if the driver wants one.
    pub(super) fn signal(&mut self, memory: &GuestMemory, interrupt: &dyn VirtioInterrupt) {
        if let Err(error) = self.try_signal(memory, interrupt) {
            tracing::warn!(%error, "cannot notify the guest driver of completed requests");
        }
    }

    /// As [`Ring::signal`], for a device that reports the error itself.
    pub(super) fn try_signal(
        &mut self,
        memory: &GuestMemory,
        interrupt: &dyn VirtioInterrupt,
    ) -> Result<(), InterruptError> {
        match self.used.wants_interrupt(&self.active.queue, memory) {
            true => interrupt.used(self.active.index),
            false => Ok(()),
        }
    }
}
