//! What a caller gives to the source's driver.

use std::sync::Arc;

use tokio::sync::watch;

use crate::fault::Faults;
use crate::page::DigestTable;
use crate::ports::{DirtyLog, GuestDisks, GuestMemory, Pausable, PortError, Threads};
use crate::report::Progress;
use crate::transport::{Addresses, Dialer};

/// Throttles the vCPUs by these percentages of their time.
type SlowVcpus = dyn Fn(&[u8]) -> Result<(), PortError> + Send + Sync;

/// The guest to migrate.
#[derive(Clone)]
pub struct SourceGuest {
    /// The guest's memory.
    pub memory: Arc<dyn GuestMemory>,
    /// The guest's disks.
    pub disks: Arc<dyn GuestDisks>,
    /// The dirty log.
    pub log: Arc<dyn DirtyLog>,
    /// The guest's vCPUs and devices.
    pub guest: Arc<dyn Pausable>,
    /// Digests of the pages that the target had when the guest came from there, if the offer names
    /// that copy.
    pub had: Option<Arc<DigestTable>>,
    /// The migration's threads.
    pub threads: Arc<dyn Threads>,
    /// The number of vCPUs.
    pub vcpus: usize,
    /// Throttles the vCPUs by these percentages of their time, in order of their numbers.
    pub throttle: Arc<SlowVcpus>,
}

/// How the caller watches and cancels a migration.
pub struct Controls {
    /// Set to `true` to cancel.
    pub cancel: watch::Receiver<bool>,
    /// Receives the progress, some times a second.
    pub progress: watch::Sender<Option<Progress>>,
    /// The faults to inject.
    pub faults: Faults,
    /// Holds the handover back until the caller allows it; `None` allows it at any time.
    pub window: Option<Window>,
}

/// How the source asks whether the guest may be handed over.
#[derive(Clone)]
pub struct Window {
    /// The source sets this to `true` when it is ready to hand the guest over.
    pub asked: watch::Sender<bool>,
    /// The caller sets this to `true` when the guest may be handed over.
    pub opened: watch::Receiver<bool>,
}

/// What is needed to dial the target again after the link was cut.
#[derive(Clone)]
pub struct Reconnect {
    /// The dialer that made the first link.
    pub dialer: Arc<Dialer>,
    /// The addresses of the target.
    pub addresses: Addresses,
}
