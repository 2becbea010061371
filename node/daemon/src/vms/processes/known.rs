//! What the daemon knows about a VM process.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use godwit_control_plane::agent::{Found, Sending, Stage};
use godwit_proto::cluster::Forced;
use godwit_proto::id::{Epoch, MigrationId};

use super::controls::Counters;
use super::stall::StallWatch;
use super::standby::StandbyWatch;
use super::usage::{Meter, TrafficMeter, Usage};
use crate::threads::locked;

/// The state of a process, which the supervisor shares with the rest of the daemon.
pub(super) struct Known {
    pub(super) found: Found,
    /// A pidfd to kill the process with, once it exists.
    pub(super) process: Option<Arc<OwnedFd>>,
    /// The pid of the process.
    pub(super) pid: Option<i32>,
    /// The resources that the guest uses, once it runs.
    pub(super) usage: Option<Usage>,
    /// Whether the VM waits for disk space or for memory.
    pub(super) stall: StallWatch,
    pub(super) standby: StandbyWatch,
    /// Those of its balloon and its watchdog.
    pub(super) counters: Counters,
    /// Computes the CPU load.
    pub(super) meter: Meter,
    /// Computes the use of disks and networks.
    pub(super) traffic_meter: TrafficMeter,
    /// The last proof that the process has accepted: the epoch, and the end in `CLOCK_BOOTTIME`.
    pub(super) proved: Option<(Epoch, Duration)>,
    /// The progress of a migration away, as JSON.
    pub(super) progress: Option<String>,
    /// The receipt of a migration away, as JSON.
    pub(super) receipt: Option<(MigrationId, String)>,
    /// The migration whose receipt was already taken from the process.
    pub(super) receipted: Option<MigrationId>,
    /// A migration away, and how long the guest's memory is kept here after it.
    pub(super) retain: Option<(MigrationId, Duration)>,
    /// Whether the process has given its guest's memory away, and ends by itself.
    pub(super) gave_memory: bool,
    /// Why the daemon forced the guest off, if it did.
    pub(super) forced: Option<Forced>,
    /// Whether the daemon has killed the process in order to destroy it.
    pub(super) is_destroyed: bool,
    /// Whether the process has ended and its directory is removed.
    pub(super) gone: bool,
}

/// The state of a process, and the notification of its changes.
pub(super) struct Shared {
    known: Mutex<Known>,
    pub(super) changed: Arc<tokio::sync::Notify>,
}

impl Shared {
    pub(super) fn new(found: Found, changed: Arc<tokio::sync::Notify>) -> Arc<Self> {
        Arc::new(Self {
            known: Mutex::new(Known {
                found,
                process: None,
                pid: None,
                usage: None,
                stall: StallWatch::default(),
                standby: StandbyWatch::default(),
                counters: Counters::default(),
                meter: Meter::default(),
                traffic_meter: TrafficMeter::default(),
                proved: None,
                progress: None,
                receipt: None,
                receipted: None,
                retain: None,
                gave_memory: false,
                forced: None,
                is_destroyed: false,
                gone: false,
            }),
            changed,
        })
    }

    pub(super) fn known(&self) -> MutexGuard<'_, Known> {
        locked(&self.known)
    }

    /// Whether the process was destroyed, and its directory removed.
    pub(super) fn is_gone(&self) -> bool {
        self.known().gone
    }

    /// Records that the guest migrates away by `migration`. Returns whether that is new.
    pub(super) fn begin_sending(&self, migration: MigrationId) -> bool {
        let found = &mut self.known().found;
        let is_news = found
            .sending
            .as_ref()
            .is_none_or(|sending| sending.migration != migration);
        if is_news {
            let stage = Stage::Copying;
            found.sending = Some(Sending { migration, stage });
        }
        is_news
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Known)) {
        let mut known = self.known();
        let before = known.found.clone();
        change(&mut known);
        if known.found != before {
            self.changed.notify_one();
        }
    }
}
