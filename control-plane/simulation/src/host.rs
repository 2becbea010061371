//! One machine: its clock, its disk and its processes.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_proto::cluster::Ledger;
use godwit_proto::id::{Epoch, GuestId, NodeId};

use super::daemon::Daemon;
use super::process::Process;

/// The key of a guest process: the guest and the epoch that the process was created for.
pub(super) type Key = (GuestId, Epoch);

pub(super) struct Host {
    pub(super) id: NodeId,
    /// The error of the clock's rate, in millionths.
    pub(super) rate_ppm: i64,
    /// The clock's initial value.
    pub(super) offset: Duration,
    pub(super) disk: Disk,
    /// `None` while the daemon is down.
    pub(super) daemon: Option<Daemon>,
    /// How often the daemon was started.
    pub(super) boot: u64,
    /// Set while the daemon is stopped and handles no events.
    pub(super) stopped_until: Option<Duration>,
    pub(super) processes: BTreeMap<Key, Process>,
    /// The host cannot reach the shared disks until then.
    pub(super) disks_out_until: Duration,
    /// No write of its ledger completes before this time.
    pub(super) ledger_hangs_until: Duration,
    /// The state as of the last entry that this node applied as a leader.
    pub(super) replica: State,
    pub(super) applied: usize,
    /// This node's own copy of the state, which may lag, and the number of entries applied to it.
    pub(super) view: (State, usize),
}

/// The data that survives crashes.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) ledger: Ledger,
    /// The highest term in which this host voted or followed a leader.
    pub(super) promised: u64,
}

impl Host {
    /// The clock's value at the true time `now`.
    pub(super) fn clock(&self, now: Duration) -> Duration {
        let nanos = now.as_nanos() as i128 * i128::from(1_000_000 + self.rate_ppm) / 1_000_000;
        self.offset + Duration::from_nanos(nanos as u64)
    }

    /// The true time at which the clock shows `local`, but at least `now`.
    pub(super) fn true_time(&self, local: Duration, now: Duration) -> Duration {
        let since = local.saturating_sub(self.offset).as_nanos() as i128;
        let nanos = (since * 1_000_000).div_euclid(i128::from(1_000_000 + self.rate_ppm)) + 1;
        Duration::from_nanos(nanos as u64).max(now)
    }
}
