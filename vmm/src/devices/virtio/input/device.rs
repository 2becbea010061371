//! The tablet, as the transport sees it, and the handle that moves its pointer.

use std::io;
use std::sync::Arc;

use super::inbox::Inbox;
use super::waiting::Pointer;
use super::worker::InputWorker;
use super::{config, persist};
use crate::devices::Pause;
use crate::devices::virtio::requests::read_config;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
};

/// Entries of the event and the status queue.
const QUEUE_SIZES: [u16; 2] = [64, 64];
/// Bytes of the configuration space before the selected part: `select`, `subsel`, `size`, five reserved.
const HEAD: usize = 8;

/// A pointer device. Idle until a driver activates it.
pub(crate) struct Tablet {
    inbox: Arc<Inbox>,
    /// `select` and `subsel` (5.8.4).
    selected: [u8; 2],
    worker: Option<Worker<InputWorker>>,
}

/// Moves the pointer of a tablet, and presses its buttons.
#[derive(Clone)]
pub(crate) struct TabletHandle(Arc<Inbox>);

impl TabletHandle {
    pub(crate) fn has_driver(&self) -> bool {
        self.0.has_driver()
    }

    /// Tells the driver of a new state of the pointer, as soon as it can take it.
    pub(crate) fn set_pointer(&self, pointer: Pointer) {
        self.0.push(pointer);
    }
}

impl Tablet {
    /// # Errors
    /// The kernel's error when no eventfd can be created.
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            inbox: Arc::new(Inbox::new()?),
            selected: [0; 2],
            worker: None,
        })
    }

    pub(crate) fn handle(&self) -> TabletHandle {
        TabletHandle(self.inbox.clone())
    }
}

impl VirtioDevice for Tablet {
    fn device_type(&self) -> DeviceType {
        DeviceType::Input
    }

    fn features(&self) -> u64 {
        0
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let part = config::part(self.selected);
        let mut space = [0; HEAD].to_vec();
        space[..2].copy_from_slice(&self.selected);
        space[2] = part.len() as u8;
        space.extend(part);
        read_config(&space, offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        for (at, byte) in (offset..).zip(data) {
            let at = usize::try_from(at).unwrap_or(usize::MAX);
            if let Some(selected) = self.selected.get_mut(at) {
                *selected = *byte;
            }
        }
    }

    fn activate(&mut self, mut activation: Activation) -> Result<(), ActivateError> {
        let device = DeviceType::Input;
        let queues = activation.take_queues(device, "both the event and the status queue")?;
        let handler = InputWorker::new(queues, activation, self.inbox.clone());
        self.worker = Some(Worker::start(device, "virtio-input", handler)?);
        self.inbox.open();
        Ok(())
    }

    fn park(&mut self, _pause: Pause) -> Option<Vec<QueuePosition>> {
        Some(self.worker.as_ref()?.park().positions())
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        let worker = self.worker.take();
        worker.map_or_else(Vec::new, |worker| worker.stop().into_queues().into())
    }

    fn reset(&mut self) {
        self.selected = [0; 2];
        self.inbox.reset();
    }

    fn save(&self) -> Vec<u8> {
        persist::save(self.selected, &self.inbox.content())
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let (selected, waiting) =
            persist::restore(state).map_err(|error| RestoreError::new(DeviceType::Input, error))?;
        self.selected = selected;
        self.inbox.set_content(waiting);
        Ok(())
    }
}
