//! Controls the processes at both ends of a standby.

use std::time::{Duration, Instant};
use std::{io, thread};

use godwit_control_plane::agent::{Doing, Launch};
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_proto::cluster::{DiskOwner, Standby};
use godwit_proto::id::{Epoch, GuestId};
use godwit_proto::process::{Control, StandbyPhase, StandbyRequest, StandbyStatus};

use super::supervisor::{GuestSupervisor, Incoming, Order, StartMode};
use super::usage::Traffic;
use super::{Guests, ProcessKey, found};
use crate::storage::volumes::Preparation;

/// With a quorum, a lost standby is removed sooner than this.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// What the daemon knows about a process besides its status.
#[derive(Default)]
pub(super) struct StandbyWatch {
    /// Stands in for the status of a process that has rejected its standby, as one of an earlier version does.
    pub(super) rejection: Option<StandbyStatus>,
    thread: Option<thread::JoinHandle<()>>,
    /// Since when a primary has held its output without a standby.
    lost_at: Option<Instant>,
    is_output_blocked: bool,
}

impl Guests {
    /// Creates the process of a standby.
    pub(crate) fn prepare_standby(
        &self,
        launch: Box<Launch>,
        standby: Box<Standby>,
        volumes: Preparation,
    ) -> io::Result<()> {
        let found = found(launch.guest, launch.epoch, launch.leased, Doing::Starting);
        let key = ProcessKey(launch.guest, launch.epoch);
        let incoming = Incoming {
            migration: Standby::session(launch.guest, standby.epoch),
            source: DiskOwner {
                node: standby.primary,
                epoch: standby.primary_epoch,
            },
            moves: Vec::new(),
            source_dir: None,
            is_paused: false,
            standby: Some(standby),
        };
        self.begin(
            key,
            found,
            StartMode::Receive(launch, incoming, self.address(), volumes),
        )
    }

    pub(crate) fn order_standby(&self, guest: GuestId, epoch: Epoch, request: Box<StandbyRequest>) {
        let is_paused = self.controls.is_paused(guest);
        self.order(guest, epoch, Order::Standby { request, is_paused });
    }
}

impl GuestSupervisor {
    pub(super) fn request_standby(
        &self,
        client: &mut Client,
        request: StandbyRequest,
        is_paused: bool,
    ) -> Result<(), ClientError> {
        let assigned = match &request {
            StandbyRequest::Protect(standby) => Some(standby.epoch),
            StandbyRequest::TakeOver if is_paused => {
                client.control(Control::Hold(true))?;
                None
            }
            _ => None,
        };
        let result = client.standby(request);
        let rejected = assigned.zip(result.as_ref().err());
        self.shared.known().standby.rejection = rejected.map(|(epoch, error)| StandbyStatus {
            epoch,
            phase: StandbyPhase::Ended(Some(error.coded())),
        });
        result
    }

    /// Returns whether the VM's output is blocked, and logs when that changes. Without a quorum there can be no event.
    pub(super) fn watch_output(&self, status: Option<&StandbyStatus>, totals: &Traffic) -> bool {
        let has_ended = status.is_some_and(|status| matches!(status.phase, StandbyPhase::Ended(_)));
        let watch = &mut self.shared.known().standby;
        watch.lost_at = (has_ended && totals.has_checkpoints())
            .then(|| watch.lost_at.unwrap_or_else(Instant::now));
        let is_blocked = watch
            .lost_at
            .is_some_and(|at| at.elapsed() >= BLOCKED_AFTER);
        let was_blocked = std::mem::replace(&mut watch.is_output_blocked, is_blocked);
        if is_blocked && !was_blocked {
            tracing::warn!(dir = %self.dir.display(), "a VM has lost its standby, and its output is held until this node reaches a quorum; bring a majority of the voters back online");
        } else if was_blocked && !is_blocked {
            tracing::info!(dir = %self.dir.display(), "released the output of a VM that had lost its standby");
        }
        is_blocked
    }

    /// Has the state of the process read whenever its `status` changes. Polling would add to the time of a takeover.
    pub(super) fn watch_standby(&self, status: Option<&StandbyStatus>) {
        let watcher = &mut self.shared.known().standby.thread;
        if status.is_none() || watcher.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let (socket, wake, mut status) = (
            self.dir.join("guest.sock"),
            self.orders.waker(),
            status.cloned(),
        );
        let mut watch = move || -> Result<(), ClientError> {
            let mut client = Client::connect(&socket)?;
            while status.is_some() {
                client.standby(StandbyRequest::Wait(status.take()))?;
                status = client.standing()?.standby;
                wake();
                thread::sleep(super::orders::MIN_PAUSE);
            }
            Ok(())
        };
        // After a failure, the next reading starts another thread.
        *watcher = thread::Builder::new()
            .name("standby watch".into())
            .spawn(move || drop(watch()))
            .ok();
    }
}
