//! A store for simulations. It writes to a disk in memory, in a task on the runtime's clock, and
//! can lose power at any time.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use godwit_control_plane::workload::Random;
use godwit_proto::raft::StoreIdentity;
use tokio::time::sleep;

use super::disk::{Image, SimDisk};
use crate::store::writer::gather;
use crate::store::{DEFAULT_WINDOW_BYTES, Store, StoreError};

/// The disk of one simulated machine.
#[derive(Debug)]
pub(crate) struct Disk {
    disk: SimDisk,
    random: Arc<Mutex<Random>>,
    /// The longest time that a commit may take.
    slowest: Arc<Mutex<Duration>>,
    /// The content after the next power loss, whatever was synced since.
    forgets_since: Option<Image>,
}

impl Disk {
    /// Creates an empty disk.
    pub(crate) fn new(seed: u64, slowest: Duration) -> Self {
        Self {
            disk: SimDisk::new(Image::new()),
            random: Arc::new(Mutex::new(Random::new(seed))),
            slowest: Arc::new(Mutex::new(slowest)),
            forgets_since: None,
        }
    }

    /// Opens the store on this disk.
    pub(crate) fn open(&self, identity: &StoreIdentity) -> Result<Store, StoreError> {
        let opened = self.disk.load(identity, DEFAULT_WINDOW_BYTES)?;
        let (store, mut writer, mut jobs) = Store::load(opened)?;
        let (random, slowest) = (Arc::clone(&self.random), Arc::clone(&self.slowest));
        tokio::spawn(async move {
            loop {
                let first = jobs.recv().await;
                let micros = u64::try_from(lock(&slowest).as_micros()).unwrap_or(u64::MAX);
                let takes = lock(&random).below(micros + 1);
                sleep(Duration::from_micros(takes)).await;
                if !writer.write(gather(first, &mut jobs)) {
                    return;
                }
            }
        });
        Ok(store)
    }

    /// From now on, a commit takes up to `slowest`.
    pub(crate) fn occupy(&self, slowest: Duration) {
        *lock(&self.slowest) = slowest;
    }

    /// From now on, the disk acknowledges syncs without making anything durable.
    pub(crate) fn forget(&mut self) {
        self.forgets_since = Some(self.disk.after_power_loss(&mut lock(&self.random)));
    }

    /// Ends all writes to the disk. Data that was not synced may be there or not.
    pub(crate) fn lose_power(&mut self) {
        self.disk.lose_power_after(0);
        let image = match &self.forgets_since {
            Some(image) => image.clone(),
            None => self.disk.after_power_loss(&mut lock(&self.random)),
        };
        self.disk = SimDisk::new(image);
    }
}

fn lock<T>(shared: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
