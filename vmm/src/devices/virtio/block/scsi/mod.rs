//! A disk as the only target of a virtio SCSI host (virtio 1.2, 5.6).

mod commands;
mod host;
mod pages;

use godwit_proto::record::Record;
use godwit_proto::state::block::ScsiDiskState;
use virtio_bindings::bindings::virtio_scsi::{VIRTIO_SCSI_F_CHANGE, VIRTIO_SCSI_F_HOTPLUG};

use super::Block;
use super::config::QUEUE_SIZE;
use super::persist::BlockRestoreError;
use super::unit::Unit;
use super::worker::BlockWorker;
use crate::devices::Pause;
use crate::devices::virtio::requests::read_config;
use crate::devices::virtio::scsi_host::Sizes;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
};
use host::Host;

/// Entries of the control and the event queue, which precede the request queues.
const FIRST_QUEUES: [u16; 2] = [64, 64];
/// Entries of a request queue, which limit the length of a chain. Windows' driver sends up to 513 segments, whatever
/// `seg_max` says.
const REQUEST_QUEUE: u16 = 1024;
/// Windows' driver takes the highest target and unit for their counts, so it would find nothing with 0.
const HIGHEST_ADDRESS: u32 = 1;

/// A SCSI disk. Idle until a driver activates it.
pub(crate) struct ScsiDisk {
    backend: Block,
    unit: Unit,
    sizes: Sizes,
    queue_sizes: Vec<u16>,
    worker: Option<Worker<BlockWorker>>,
}

impl ScsiDisk {
    pub(crate) fn new(backend: Block) -> Self {
        let requests = backend.queue_sizes().iter().map(|_| REQUEST_QUEUE);
        Self {
            unit: backend.unit(),
            sizes: Sizes::default(),
            queue_sizes: FIRST_QUEUES.into_iter().chain(requests).collect(),
            worker: None,
            backend,
        }
    }
}

impl VirtioDevice for ScsiDisk {
    fn device_type(&self) -> DeviceType {
        DeviceType::Scsi
    }

    fn features(&self) -> u64 {
        // No target is ever plugged, but without that feature Linux provides no buffers for events.
        1 << VIRTIO_SCSI_F_CHANGE | 1 << VIRTIO_SCSI_F_HOTPLUG
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let queues = self.backend.queue_sizes().len() as u32;
        let space = self
            .sizes
            .config_space(queues, QUEUE_SIZE.into(), HIGHEST_ADDRESS);
        read_config(&space, offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        if self.worker.is_none() {
            self.sizes.write_config(offset, data);
        }
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let (device, memory) = (DeviceType::Scsi, activation.memory.clone());
        let error = activation.wrong_queues(device, "a request queue");
        let host = Host::new(self.unit.clone(), self.sizes, activation).ok_or(error)?;
        let worker = self.backend.spawn(Box::new(host), memory);
        self.worker = Some(worker.map_err(|source| ActivateError::Worker { device, source })?);
        Ok(())
    }

    fn park(&mut self, pause: Pause) -> Option<Vec<QueuePosition>> {
        let mut worker = self.worker.as_ref()?.park();
        let (host, unfinished) = worker.pause::<Host>(pause);
        self.unit.state = host.unit.state;
        host.positions_before(&unfinished).ok()
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        let Some(worker) = self.worker.take() else {
            return Vec::new();
        };
        let (queues, unit) = worker.stop().finish::<Host>().into_parts();
        self.unit = unit;
        queues
    }

    fn reset(&mut self) {
        self.sizes = Sizes::default();
        self.unit.reset();
    }

    fn save(&self) -> Vec<u8> {
        let state = ScsiDiskState {
            unit: self.unit.state,
            command_bytes: self.sizes.command,
            sense_bytes: self.sizes.sense,
        };
        state.encode().expect("the record has a small fixed size")
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let state = ScsiDiskState::decode(state).map_err(BlockRestoreError::Record)?;
        self.unit.restore(state.unit)?;
        self.sizes = Sizes {
            command: state.command_bytes,
            sense: state.sense_bytes,
        };
        Ok(())
    }
}
