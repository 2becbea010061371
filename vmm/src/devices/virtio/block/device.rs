//! The block device, as the transport sees it.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::config::{self, BlockConfig, QUEUE_SIZE, WRITEBACK_OFFSET};
use super::content::DiskContent;
use super::counters::BlockCounters;
use super::disk::{self, Disk, DiskError};
use super::frontend::Frontend;
use super::persist;
use super::reader::DiskReader;
use super::unit::Unit;
use super::virtio_blk::VirtioBlk;
use super::worker::{BlockWorker, Shared};
use crate::devices::Pause;
use crate::devices::virtio::rate_limiter::{Account, RateLimiter};
use crate::devices::virtio::requests::read_config;
use crate::devices::virtio::worker::{Worker, WorkerControl};
use crate::devices::virtio::{
    ActivateError, Activation, ActiveQueue, DeviceType, QueuePosition, RestoreError, VirtioDevice,
};
use crate::fence::Fence;
use crate::memory::GuestMemory;
use crate::memory::disk_hints::DiskHints;
use crate::opened::OpenedFiles;

/// A virtio-blk disk, or the back end of another controller. Idle until a driver activates it.
pub(crate) struct Block {
    shared: Shared,
    features: u64,
    config_space: [u8; 60],
    queue_sizes: Vec<u16>,
    asynchronous: bool,
    /// Whether the driver has yet to learn that the disk is larger than when it was saved.
    has_grown: bool,
    worker: Option<Worker<BlockWorker>>,
}

impl Block {
    /// Opens the disk of `config`, or takes it from `files`, and locks it, without changing its content.
    /// The lock is held until the device is dropped.
    ///
    /// # Errors
    /// [`DiskError`] when the disk cannot be used; the error says what to do.
    pub(crate) fn open(config: &BlockConfig, files: &OpenedFiles) -> Result<Self, DiskError> {
        Ok(Self::over(Disk::open(config, files)?, config))
    }

    /// As [`Block::open`], for a guest that does not run yet. Another guest may use the disk until
    /// [`DiskClaim::claim`], and the driver must not be resumed before that.
    ///
    /// # Errors
    /// [`DiskError`] when the disk cannot be used; the error says what to do.
    pub(crate) fn open_unclaimed(
        config: &BlockConfig,
        files: &OpenedFiles,
    ) -> Result<Self, DiskError> {
        Ok(Self::over(Disk::open_unlocked(config, files)?, config))
    }

    /// Opens the file of the disk of `config` for [`OpenedFiles`].
    ///
    /// # Errors
    /// The kernel's error.
    pub(crate) fn open_file(config: &BlockConfig) -> io::Result<File> {
        disk::open_file(config)
    }

    fn over(disk: Disk, config: &BlockConfig) -> Self {
        let disk = Arc::new(disk);
        Self {
            features: config::features(config),
            config_space: config::config_space(&disk, config),
            queue_sizes: vec![QUEUE_SIZE; config.queues.into()],
            shared: Shared {
                id: config.id.clone(),
                history: super::DiskHistory::new(&disk),
                disk,
                counters: Arc::default(),
                fence: Arc::default(),
                write_cache: Arc::new(AtomicBool::new(true)),
                mirror: None,
                account: Account::default(),
                hints: None,
            },
            asynchronous: true,
            has_grown: false,
            worker: None,
        }
    }

    /// The right to use the disk, which the guest's next host can take over.
    pub(crate) fn claim(&self) -> DiskClaim {
        DiskClaim(self.shared.disk.clone())
    }

    /// The disk's content.
    pub(crate) fn content(&self) -> DiskContent {
        DiskContent::new(self.shared.disk.clone(), self.shared.history.clone())
            .with_mirror(self.shared.mirror.clone())
    }

    /// Access to the disk for a device of another kind, which has its driver.
    pub(crate) fn reader(&self, memory: GuestMemory) -> DiskReader {
        DiskReader::new(self.shared.clone(), memory)
    }

    pub(super) fn unit(&self) -> Unit {
        Unit::new(self.shared.clone())
    }

    /// Starts the disk's worker.
    pub(super) fn spawn(
        &self,
        frontend: Box<dyn Frontend>,
        memory: GuestMemory,
    ) -> io::Result<Worker<BlockWorker>> {
        let worker = BlockWorker::new(self.shared.clone(), frontend, memory, self.asynchronous);
        Worker::spawn(&format!("blk-{}", self.shared.id), worker)
    }

    /// The name of the disk.
    pub(crate) fn id(&self) -> &str {
        &self.shared.id
    }

    /// Sends all writes through `mirror`.
    pub(crate) fn set_mirror(&mut self, mirror: Option<Arc<dyn super::DiskMirror>>) {
        self.shared.mirror = mirror;
    }

    /// Starts no request while `fence` is closed.
    pub(crate) fn fence_by(&mut self, fence: Arc<Fence>) {
        self.shared.fence = fence;
    }

    /// Counts the disk's requests against `limiter` from its next activation on.
    pub(crate) fn limit_by(&mut self, limiter: &Arc<RateLimiter>) {
        self.shared.account = limiter.open_account();
    }

    /// Records in `hints` which pages its requests transfer, from its next activation on.
    pub(crate) fn record_in(&mut self, hints: &Arc<DiskHints>) {
        self.shared.hints = hints.recorder(&self.shared.id);
    }

    /// Makes the disk use plain system calls instead of io_uring from its next activation on.
    #[cfg(test)]
    pub(crate) fn use_system_calls(&mut self) {
        self.asynchronous = false;
    }

    /// The disk's statistics, readable from any thread.
    pub(crate) fn counters(&self) -> Arc<BlockCounters> {
        self.shared.counters.clone()
    }

    /// Capacity in sectors of 512 bytes.
    pub(crate) fn sectors(&self) -> u64 {
        self.shared.disk.sectors()
    }
}

/// The right to use a disk: a lock on its file, for one writer or any number of readers.
pub(crate) struct DiskClaim(Arc<Disk>);

impl DiskClaim {
    /// Takes the lock; does nothing when it is held already.
    ///
    /// # Errors
    /// [`DiskError::Locked`] when another guest has the lock.
    pub(crate) fn claim(&self) -> Result<(), DiskError> {
        self.0.claim()
    }

    /// Releases the lock. The guest must be paused until it is claimed again.
    ///
    /// # Errors
    /// [`DiskError::Io`].
    pub(crate) fn release(&self) -> Result<(), DiskError> {
        self.0.release()
    }
}

impl VirtioDevice for Block {
    fn device_type(&self) -> DeviceType {
        DeviceType::Block
    }

    fn features(&self) -> u64 {
        self.features
    }

    fn queue_sizes(&self) -> &[u16] {
        &self.queue_sizes
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let mut space = self.config_space;
        space[..8].copy_from_slice(&self.sectors().to_le_bytes());
        space[WRITEBACK_OFFSET] = self.shared.write_cache.load(Ordering::Relaxed).into();
        read_config(&space, offset, data);
    }

    fn write_config(&mut self, offset: u64, data: &[u8]) {
        if let ([value], true) = (data, offset == WRITEBACK_OFFSET as u64) {
            self.shared
                .write_cache
                .store(*value != 0, Ordering::Relaxed);
        }
    }

    fn activate(&mut self, activation: Activation) -> Result<(), ActivateError> {
        let device = DeviceType::Block;
        // A driver may use any subset of the queues: firmware uses only the first.
        if activation.queues.is_empty() {
            return Err(activation.wrong_queues(device, "at least one queue"));
        }
        if std::mem::take(&mut self.has_grown)
            && let Err(error) = activation.interrupt.config_changed()
        {
            tracing::warn!(%error, "cannot notify the guest driver that its disk has grown");
        }
        let memory = activation.memory.clone();
        let frontend = Box::new(VirtioBlk::new(self.shared.clone(), activation));
        let worker = self.spawn(frontend, memory);
        self.worker = Some(worker.map_err(|source| ActivateError::Worker { device, source })?);
        Ok(())
    }

    fn park(&mut self, pause: Pause) -> Option<Vec<QueuePosition>> {
        let mut worker = self.worker.as_ref()?.park();
        let (frontend, unfinished) = worker.pause::<VirtioBlk>(pause);
        frontend.queues.positions_before(&unfinished).ok()
    }

    fn worker(&self) -> Option<&dyn WorkerControl> {
        Some(self.worker.as_ref()?)
    }

    fn quiesce(&mut self) -> Vec<ActiveQueue> {
        let worker = self.worker.take();
        worker
            .map(|worker| worker.stop().finish::<VirtioBlk>().queues.into_active())
            .unwrap_or_default()
    }

    fn save(&self) -> Vec<u8> {
        persist::save(
            self.sectors(),
            self.shared.write_cache.load(Ordering::Relaxed),
        )
    }

    fn restore(&mut self, state: &[u8]) -> Result<(), RestoreError> {
        let (write_cache, has_grown) = persist::restore(state, self.sectors())?;
        self.shared
            .write_cache
            .store(write_cache, Ordering::Relaxed);
        self.has_grown = has_grown;
        Ok(())
    }
}
