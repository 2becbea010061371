//! The guest of a process that belongs to a cluster: whether it may run, and its moves in steps,
//! none of which keeps a client waiting.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::Duration;

use godwit_migration::driver::Window;
use godwit_migration::fault::Faults;
use godwit_migration::report::Outcome;
use godwit_migration::transport::Addresses;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::MigrationId;
use godwit_proto::process::{
    AwaitRequest, Departure, ExitReason, Leaving, MandateState, MandateStatus, MigrateRequest,
    Parting,
};
use godwit_vmm::opened::OpenedFiles;
use tokio::sync::watch;

use super::{GuestSlot, json};
use crate::guest_process::mandate::{GuestControl, Holder};
use crate::locked;
use crate::migrate::{self, Door, Here};
use godwit_system::signals::Signals;

/// How long a guest process may take until it listens for a guest.
const LISTENS: Duration = Duration::from_secs(10);

/// The guest's mandate and its moves in a cluster.
pub(super) struct Cluster {
    holder: Arc<Holder>,
    /// Whether this process waits for a guest to be moved here.
    awaits: AtomicBool,
    leaving: Mutex<Going>,
}

enum Going {
    Nowhere,
    UnderWay {
        migration: MigrationId,
        asked: watch::Receiver<bool>,
        open: watch::Sender<bool>,
    },
    Over(Departure),
}

impl Going {
    fn departure(&self) -> Option<Departure> {
        let (migration, stage) = match self {
            Self::Nowhere => return None,
            Self::Over(departure) => return Some(departure.clone()),
            Self::UnderWay {
                migration,
                asked,
                open,
            } => match (*asked.borrow(), *open.borrow()) {
                (_, true) => (*migration, Leaving::MaySwitch),
                (true, false) => (*migration, Leaving::AwaitsWindow),
                (false, false) => (*migration, Leaving::Copying),
            },
        };
        Some(Departure { migration, stage })
    }
}

impl Cluster {
    pub(super) fn new(machine: Weak<GuestSlot>, files: OpenedFiles) -> Self {
        Self {
            holder: Holder::new(machine, files),
            awaits: AtomicBool::new(false),
            leaving: Mutex::new(Going::Nowhere),
        }
    }

    pub(super) fn awaits_guest(&self) -> bool {
        self.awaits.load(Ordering::Acquire)
    }
}

impl GuestControl for GuestSlot {
    fn run(&self) -> Result<(), CodedError> {
        match self.lease() {
            Ok(guest) => guest.resume().map_err(|error| error.coded()),
            // The guest is started when it has been built.
            Err(_) => Ok(()),
        }
    }

    fn pause(&self) -> Result<(), CodedError> {
        let Ok(guest) = self.lease() else {
            return Ok(());
        };
        match guest.pause() {
            Err(error) if guest.is_running() => Err(error.coded()),
            // A migration may have paused the guest.
            _ => Ok(()),
        }
    }

    fn fence(&self, until: Option<Duration>) {
        if let Ok(guest) = self.lease() {
            guest.fence().set(until);
        }
    }

    fn hand_over_consoles(&self) {
        if let Ok(lease) = self.lease() {
            lease.present().consoles.hand_over();
        }
    }

    fn destroy(&self, reason: ExitReason) {
        self.end(reason);
    }
}

impl GuestSlot {
    /// The guest's right to run here.
    #[must_use]
    pub fn holder(&self) -> &Arc<Holder> {
        &self.cluster.holder
    }

    pub(super) fn standing(&self) -> MandateStatus {
        // A standby resumes the VM before it clears its status, so it never appears to have neither.
        let standby = self.protection.status.status();
        let held = self.holder().standing();
        let (mandate, state, ran) = match held {
            Some((mandate, state, ran)) => (Some(mandate), state, ran),
            None => (None, MandateState::Waiting, false),
        };
        let state = match self.exit_reason() {
            Some(reason) => MandateState::Ended(reason),
            None => state,
        };
        let departure = locked(&self.cluster.leaving).departure();
        MandateStatus {
            mandate,
            state,
            ran,
            departure,
            standby,
        }
    }

    /// Reserves this process for a VM that comes from another one.
    pub(super) fn begin_awaiting(&self) -> Result<(), CodedError> {
        if !self.is_empty() || self.cluster.awaits.swap(true, Ordering::AcqRel) {
            let text = "this VM process has already been used for a VM or is waiting for one";
            return Err(CodedError::new(ErrorCode::WrongState, text)
                .with_fix("start a separate VM process for each VM"));
        }
        Ok(())
    }

    /// Waits for a guest in a thread of its own. Returns the address and the token for the source.
    pub(super) fn await_guest(
        self: &Arc<Self>,
        request: &AwaitRequest,
    ) -> Result<(String, String), CodedError> {
        let listen: SocketAddr = request.listen.parse().map_err(|_| {
            let text = format!("cannot listen on {:?}", request.listen);
            CodedError::new(ErrorCode::Usage, text).with_fix("use the form ADDRESS:PORT")
        })?;
        let signals =
            Signals::install().map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
        self.begin_awaiting()?;
        let door = Door {
            listen: listen.into(),
            patience: Duration::from_millis(request.patience_ms),
            recovery_window: None,
            guest: self.holder().mandate().map(|mandate| mandate.guest),
        };
        let here = Here {
            disks: request.overrides.disks.clone(),
            nets: request.overrides.nets.clone(),
            serial: request.overrides.serial.clone(),
            overcommit: request.overcommit,
            retains_memory: request.retains_memory,
            processor: self.processor(),
        };
        let machine = self.clone();
        let (tell, told) = mpsc::sync_channel(1);
        let receive = move || {
            let invited = tell.clone();
            let invite = move |addresses: &Addresses, token: &str| {
                // The client may be gone.
                let _ = invited.try_send(Ok((addresses.to_string(), token.to_owned())));
            };
            let received =
                migrate::receive_guest(&machine, &door, here, Faults::default(), signals, invite);
            if let Err(error) = received {
                tracing::info!(%error, "incoming migration did not complete");
                let _ = tell.try_send(Err(error.clone()));
                machine.end(ExitReason::Failed(error));
            }
        };
        crate::spawn("await", receive)?;
        told.recv_timeout(LISTENS).unwrap_or_else(|_| {
            Err(CodedError::new(
                ErrorCode::Other,
                "the VM process is not listening for the incoming migration",
            ))
        })
    }

    /// Moves the guest in a thread of its own. The guest is not handed over before
    /// [`GuestSlot::open_window`].
    pub(super) fn leave(
        self: &Arc<Self>,
        migration: MigrationId,
        request: MigrateRequest,
    ) -> Result<(), CodedError> {
        let (ask, asked) = watch::channel(false);
        let (open, opened) = watch::channel(false);
        {
            let mut leaving = locked(&self.cluster.leaving);
            if let Going::UnderWay { .. } = *leaving {
                let text = "the VM is already being migrated";
                return Err(CodedError::new(ErrorCode::AlreadyMigrating, text)
                    .with_fix("wait for the migration to complete, or cancel it"));
            }
            *leaving = Going::UnderWay {
                migration,
                asked,
                open,
            };
        }
        let window = Window { asked: ask, opened };
        let machine = self.clone();
        let go = move || {
            let moved = machine.migrate_as(&request, Some(migration), Some(window));
            let (parting, receipt) = match moved {
                Ok(receipt) => (parting(receipt.outcome.as_ref()), json(&receipt)),
                Err(error) => (Parting::Kept(error), "{}".to_owned()),
            };
            let stage = Leaving::Ended { parting, receipt };
            *locked(&machine.cluster.leaving) = Going::Over(Departure { migration, stage });
        };
        let spawned = crate::spawn("leave", go).map(drop);
        spawned.inspect_err(|_| *locked(&self.cluster.leaving) = Going::Nowhere)
    }

    /// Allows the migration under way to hand the guest over.
    pub(super) fn open_window(&self) {
        if let Going::UnderWay { open, .. } = &*locked(&self.cluster.leaving) {
            // The migration may be over.
            open.send_replace(true);
        }
    }
}

fn parting(outcome: Option<&Outcome>) -> Parting {
    match outcome {
        Some(Outcome::Completed) => Parting::Moved,
        Some(Outcome::NeverStarted(error)) => Parting::NeverRan(error.clone()),
        Some(Outcome::Unconfirmed(error)) => Parting::Unconfirmed(error.clone()),
        Some(Outcome::StayedAtSource(error) | Outcome::SourceStuck(error)) => {
            Parting::Kept(error.clone())
        }
        Some(Outcome::Refused(reasons)) => Parting::Kept(migrate::all(reasons)),
        None => Parting::Kept(CodedError::new(
            ErrorCode::Other,
            "the migration finished without reporting a result",
        )),
    }
}
