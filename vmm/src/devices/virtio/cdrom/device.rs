//! The SCSI host with its drive, as the transport sees it.

use godwit_proto::state::cdrom::CdromState;

use super::drive::Drive;
use super::persist;
use super::worker::CdromWorker;
use crate::devices::Pause;
use crate::devices::virtio::block::Block;
use crate::devices::virtio::requests::read_config;
use crate::devices::virtio::scsi_host::Sizes;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
};

/// Entries of the control, the event and the request queue.
const QUEUE_SIZES: [u16; 3] = [64, 64, 128];

/// A drive with a CD. Idle until a driver activates it.
pub(crate) struct Cdrom {
    disk: Block,
    drive: Drive,
    sizes: Sizes,
    worker: Option<Worker<CdromWorker>>,
}

impl Cdrom {
    /// A drive with this disk as its CD.
    pub(crate) fn new(disk: Block) -> Self {
        Self {
            drive: Drive::new(&disk),
            disk,
            sizes: Sizes::default(),
            worker: None,
        }
    }
}

impl VirtioDevice for Cdrom {
    fn device_type(&self) -> DeviceType {
        DeviceType::Scsi
    }

    fn features(&self) -> u64 {
        0
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        read_config(
            &self.sizes.config_space(1, QUEUE_SIZES[2].into(), 0),
            offset,
            data,
        );
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        // A driver chooses the sizes before it starts.
        if self.worker.is_none() {
            self.sizes.write_config(offset, data);
        }
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let device = DeviceType::Scsi;
        let error = activation.wrong_queues(device, "the request queue");
        let disk = self.disk.reader(activation.memory.clone());
        let handler =
            CdromWorker::new(activation, disk, self.drive.clone(), self.sizes).ok_or(error)?;
        let name = format!("cd-{}", self.drive.id);
        self.worker = Some(Worker::start(device, &name, handler)?);
        Ok(())
    }

    fn park(&mut self, _pause: Pause) -> Option<Vec<QueuePosition>> {
        let worker = self.worker.as_ref()?.park();
        self.drive.clone_from(&worker.drive);
        Some(worker.positions())
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        let Some(worker) = self.worker.take() else {
            return Vec::new();
        };
        let (queues, drive) = worker.stop().into_parts();
        self.drive = drive;
        queues
    }

    fn reset(&mut self) {
        self.sizes = Sizes::default();
        self.drive.is_locked = false;
    }

    fn save(&self) -> Vec<u8> {
        persist::save(&CdromState {
            sectors: self.disk.sectors(),
            command_bytes: self.sizes.command,
            sense_bytes: self.sizes.sense,
            is_open: self.drive.is_open,
            is_locked: self.drive.is_locked,
        })
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let state = persist::restore(state, self.disk.sectors())
            .map_err(|error| RestoreError::new(DeviceType::Scsi, error))?;
        self.sizes = Sizes {
            command: state.command_bytes,
            sense: state.sense_bytes,
        };
        self.drive.is_open = state.is_open;
        self.drive.is_locked = state.is_locked;
        Ok(())
    }
}
