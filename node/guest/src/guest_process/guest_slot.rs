//! The one guest of this process, and the requests that any number of threads can make to it.
//!
//! ```text
//!            create, restore            power-off, crash, stop
//!   Empty -------------------> Present -----------------------> Ended
//!     ^            |                                              ^
//!     '--- failed -'          stop, also while empty -------------'
//!     '--- was only awaited, and does not come
//! ```
//!
//! The guest knows itself whether it runs or is paused. Changes are made one at a time, so that no
//! client resumes a guest while its snapshot is written. A guest ends once, for one reason, which is
//! reported only when the guest and its locks on disks and taps are gone. Requests under way are
//! completed first, for a limited time.

mod capture;
mod console_sessions;
mod control;
mod in_place;
mod limits;
mod memory_copy;
mod moving;
mod owned;
mod snapshot;
mod standby;
mod taps;
mod watching;

use std::collections::BTreeMap;
use std::io::{self, PipeWriter};
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use godwit_migration::fault::Faults;
use godwit_migration::report::Outcome;
use godwit_migration::transport::Fingerprint;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::process::{ConsoleKind, ExitReason, Request, Response};
use godwit_vmm::devices::terminal::InputPump;
use godwit_vmm::guest::{
    self, Attachments, DirtyTracking, Guest, GuestError, InheritedResources, RestoreOptions,
};
use godwit_vmm::opened::OpenedFiles;
use godwit_vmm::processor::ProcessorChoice;
use tokio::sync::watch;

use self::moving::Migration;
use self::owned::Cluster;
use self::taps::Taps;
use super::console::{Consoles, Ends};
use crate::locked;
use crate::migrate::{Arrived, Described, ForecastIdentities};
use godwit_system::wait::Flag;

/// How long the end waits for requests under way: long enough for a large snapshot.
const END_PATIENCE: Duration = Duration::from_secs(60);

/// Options of a [`GuestSlot`].
#[derive(Clone, Debug, Default)]
pub struct GuestSlotOptions {
    /// Whether the guest ends when it resets itself.
    pub end_on_reset: bool,
    /// Whether clients can attach to the guest's consoles.
    pub attachable: bool,
    /// Whether clients can inject faults into the guest's migrations.
    pub chaos: bool,
    /// How pages that the guest writes are found during a migration.
    pub dirty_tracking: DirtyTracking,
    /// Whether the vCPUs run on KVM or on the software processor.
    pub processor: ProcessorChoice,
    /// The files that [`files::open`](super::files::open) opened for the guest. They are closed
    /// when the guest ends.
    pub files: OpenedFiles,
    /// The node's own description of the guest, if a cluster moves the guest here.
    pub described: Option<Described>,
    /// Whether this process is in a jail, where it cannot open any directory.
    pub in_jail: bool,
    /// Whether a lease keeps other guests away from the guest's disks.
    pub has_lease: bool,
    /// See [`Attachments::retries_disk_errors`].
    pub retries_disk_errors: bool,
    /// The MTU of each network in bytes, by the id of the guest's network card.
    pub mtus: BTreeMap<String, u16>,
    /// The mirrors of the local disks.
    pub mirrors: super::mirrors::Mirrors,
}

/// The one guest of this process.
pub struct GuestSlot {
    inner: Mutex<Inner>,
    /// Notified when a [`Lease`] is returned.
    returned: Condvar,
    /// Held while the guest is changed.
    change: Mutex<()>,
    /// The migration under way, or the one that gave the guest away.
    migration: Mutex<Migration>,
    /// Faults for the next migration.
    faults: Mutex<Faults>,
    /// The identity that this process has shown to the target of a forecast.
    forecast_identities: Mutex<ForecastIdentities>,
    /// The certificate by which sources know this process, if it has waited for its guest.
    awaited_as: OnceLock<Fingerprint>,
    /// The copy of the memory that another host may retain: from the guest's arrival, or from a later [`Request::CopyMemory`].
    arrived: Mutex<Option<Arrived>>,
    memory_copies: memory_copy::MemoryCopies,
    /// The guest's mandate and its moves in a cluster.
    cluster: Cluster,
    /// The taps that this process was handed for the guest.
    taps: Taps,
    /// The memory that the daemon has passed for an in-place migration.
    shared_memory: Mutex<Option<std::fs::File>>,
    io_limits: Mutex<guest::IoLimits>,
    captures: capture::Captures,
    controls: control::Controls,
    protection: standby::Protection,
    /// Raised when the end is complete.
    ended: Flag,
    /// True when the end has begun.
    ending: watch::Sender<bool>,
    options: GuestSlotOptions,
}

struct Inner {
    slot: Slot,
    /// The number of [`Lease`]s.
    leases: usize,
}

enum Slot {
    Empty,
    /// A request is building the guest.
    Building,
    Present(Present),
    Ended(ExitReason),
}

#[derive(Clone)]
struct Present {
    guest: Arc<Guest>,
    consoles: Arc<Consoles>,
}

impl GuestSlot {
    /// The processor that runs the guest's vCPUs.
    pub fn processor(&self) -> ProcessorChoice {
        self.options.processor
    }

    /// The node's own description of a guest that will be moved here.
    pub fn described(&self) -> Option<&Described> {
        self.options.described.as_ref()
    }

    /// Creates a machine without a guest.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn new(options: GuestSlotOptions) -> io::Result<Arc<Self>> {
        let (ended, ending) = (Flag::new()?, watch::Sender::new(false));
        Ok(Arc::new_cyclic(|machine: &Weak<Self>| Self {
            inner: Mutex::new(Inner {
                slot: Slot::Empty,
                leases: 0,
            }),
            returned: Condvar::new(),
            change: Mutex::new(()),
            migration: Mutex::new(Migration::None),
            faults: Mutex::new(Faults::default()),
            forecast_identities: Mutex::default(),
            awaited_as: OnceLock::new(),
            arrived: Mutex::new(None),
            memory_copies: memory_copy::MemoryCopies::default(),
            cluster: Cluster::new(machine.clone(), options.files.clone()),
            taps: Taps::default(),
            shared_memory: Mutex::default(),
            io_limits: Mutex::default(),
            captures: capture::Captures::default(),
            controls: control::Controls::default(),
            protection: standby::Protection::default(),
            ended,
            ending,
            options,
        }))
    }

    /// Builds a guest, ready to start.
    ///
    /// # Errors
    /// The VMM's error, or there is a guest already. Nothing is left of the new guest then.
    pub fn create(self: &Arc<Self>, spec: &GuestSpec) -> Result<(), CodedError> {
        self.build(|| {
            self.options.mirrors.wait_open()?;
            let (ends, attachments) = self.open_ends(spec)?;
            let guest = Guest::build(spec, attachments).map_err(|error| error.coded())?;
            Ok((guest, ends))
        })?;
        self.holder().built();
        Ok(())
    }

    /// Builds a guest from the snapshot in `dir`, ready to start.
    ///
    /// # Errors
    /// As [`GuestSlot::create`].
    pub fn restore(
        self: &Arc<Self>,
        dir: &Path,
        options: &RestoreOptions,
    ) -> Result<(), CodedError> {
        self.reaches_directories("restore the snapshot with `godwit restore`")?;
        self.build(|| {
            let spec = guest::snapshot_spec(dir, &options.overrides);
            let spec = spec.map_err(|error| error.coded())?;
            let (ends, attachments) = self.open_ends(&spec)?;
            let guest = Guest::restore(dir, options, attachments);
            Ok((guest.map_err(|error| error.coded())?, ends))
        })
    }

    /// Builds a guest that waits for the memory and the state of a guest elsewhere, and returns it.
    /// With `inherited` it has that memory and those taps already.
    ///
    /// # Errors
    /// As [`GuestSlot::create`].
    pub fn create_waiting(
        self: &Arc<Self>,
        spec: &GuestSpec,
        inherited: Option<InheritedResources>,
    ) -> Result<Arc<Guest>, CodedError> {
        self.build(|| {
            let (ends, mut attachments) = self.open_ends(spec)?;
            attachments.inherited = inherited;
            let guest = Guest::build_waiting(spec, attachments).map_err(|error| error.coded())?;
            *self.migration() = Migration::Arriving;
            Ok((guest, ends))
        })?;
        Ok(self.lease()?.present().guest.clone())
    }

    /// Destroys a guest that [`GuestSlot::create_waiting`] built and that never ran, so that another one
    /// can be built. Nothing of it is left in this process, except what the caller holds.
    pub fn discard_waiting(&self) {
        let mut inner = self.inner();
        let before = match std::mem::replace(&mut inner.slot, Slot::Building) {
            Slot::Present(present) => present,
            other => {
                inner.slot = other;
                return;
            }
        };
        drop(inner);
        before.consoles.leave();
        before.guest.interrupt();
        drop(before);
        let mut inner = self.await_leases();
        // The machine may have been ended meanwhile.
        if let Slot::Building = inner.slot {
            inner.slot = Slot::Empty;
        }
    }

    /// Waits until all [`Lease`]s are returned, for a limited time.
    fn await_leases(&self) -> MutexGuard<'_, Inner> {
        let (inner, late) = self
            .returned
            .wait_timeout_while(self.inner(), END_PATIENCE, |inner| inner.leases > 0)
            .unwrap_or_else(PoisonError::into_inner);
        if late.timed_out() {
            tracing::warn!(
                requests = inner.leases,
                "the VM is exiting with requests still in progress"
            );
        }
        inner
    }

    /// Becomes `true` when the guest begins to end.
    #[must_use]
    pub fn ending(&self) -> watch::Receiver<bool> {
        self.ending.subscribe()
    }

    /// Whether the guest's vCPUs run.
    ///
    /// # Errors
    /// There is no guest.
    pub fn is_running(&self) -> Result<bool, CodedError> {
        self.with_guest(|guest| Ok(guest.is_running()))
    }

    /// Starts a guest that was created or restored, or resumes a paused one.
    ///
    /// # Errors
    /// There is no guest, or the VMM's error.
    pub fn start(&self) -> Result<(), CodedError> {
        self.change_as(|guest| {
            let run = || guest.resume().map_err(|error| error.coded());
            self.holder().goes_on(run)
        })
    }

    /// Serves a request. Those that pass files or attach a console are not served here, because they need the client's stream.
    pub fn serve(self: &Arc<Self>, request: Request) -> Response {
        self.try_serve(request).unwrap_or_else(Response::Error)
    }

    fn try_serve(self: &Arc<Self>, request: Request) -> Result<Response, CodedError> {
        match request {
            Request::Create(spec) | Request::CreateWithSlots(spec) => self.create(&spec)?,
            Request::Restore {
                dir,
                lazy,
                overrides,
            } => {
                let options = RestoreOptions {
                    lazy,
                    overrides,
                    keep_time: false,
                    ignore_cpu_features: false,
                };
                self.restore(Path::new(&dir), &options)?;
            }
            Request::Start | Request::Resume => self.start()?,
            Request::Pause => self.change(Guest::pause)?,
            Request::Reset => self.reset_on_request()?,
            Request::PowerButton => self.press_power_button()?,
            Request::GuestAgent => return Ok(Response::Json(json(&self.describe_agent()?))),
            Request::AgentCommand(command) => {
                return Ok(Response::Json(json(&self.agent_command(&command))));
            }
            Request::Save => return self.change(Guest::save).map(Response::Saved),
            Request::Snapshot { dir } => {
                return self.snapshot(dir.as_ref()).map(Response::Snapshot);
            }
            Request::Stats => return self.stats().map(Response::Stats),
            Request::Standby(request) => return self.serve_standby(*request),
            Request::Migrate(request) => {
                let receipt = self.migrate(&request)?;
                return Ok(Response::Migrated {
                    moved: matches!(receipt.outcome, Some(Outcome::Completed)),
                    receipt: json(&receipt),
                    table: receipt.to_string(),
                });
            }
            Request::Forecast { migrate, watch_ms } => {
                let forecast = self.forecast(&migrate, Duration::from_millis(watch_ms))?;
                let (forecast, table) = (json(&forecast), forecast.to_string());
                return Ok(Response::Forecast { forecast, table });
            }
            Request::MigrationProgress => {
                let progress = self.migration_progress().as_ref().map(json);
                return Ok(Response::Migrating(progress));
            }
            Request::CancelMigration => self.cancel_migration(),
            Request::CopyMemory(copy) => self.copy_memory(copy.0, &copy.1)?,
            Request::CancelMemoryCopy(id) => self.cancel_memory_copy(Some(id)),
            Request::InjectFaults { faults } => self.inject_faults(&faults)?,
            Request::Mandate(mandate) => self.take_mandate(mandate)?,
            Request::Prove(proof) => self.holder().prove(proof),
            Request::SetLeased(leased) => self.holder().set_leased(leased),
            Request::Revoke(epoch) => self.holder().revoke(epoch),
            Request::MandateStatus => return Ok(Response::MandateStatus(self.standing().into())),
            Request::Await(request) => {
                let (address, token) = self.await_guest(&request)?;
                return Ok(Response::Awaiting { address, token });
            }
            Request::Leave { migration, request } => self.leave(migration, request)?,
            Request::OpenWindow => self.open_window(),
            Request::SetLimits(limits) => self.set_limits(*limits),
            Request::Stop => return Ok(Response::Exited(self.end(ExitReason::Stopped))),
            Request::AttachConsole { .. }
            | Request::ConsoleSession(_)
            | Request::HandOver
            | Request::TakeTaps { .. }
            | Request::ShareMemory
            | Request::TakeMemory
            | Request::Control(_)
            | Request::Capture { .. }
            | Request::CreateFromMemory(_)
            | Request::SnapshotInto => {
                let message = "console and file transfer requests require a stream connection";
                return Err(CodedError::new(ErrorCode::WrongState, message));
            }
        }
        Ok(Response::Ok)
    }

    /// Whether clients can attach to a console.
    ///
    /// # Errors
    /// There is no guest, or it has no such console.
    pub fn can_attach(&self, which: ConsoleKind) -> Result<(), CodedError> {
        self.lease()?.present().consoles.can_attach(which)
    }

    /// Attaches `stream` to a console of the guest, until it is closed.
    ///
    /// # Errors
    /// As [`GuestSlot::can_attach`].
    pub fn attach(&self, which: ConsoleKind, stream: UnixStream) -> Result<(), CodedError> {
        self.lease()?.present().consoles.attach(which, stream)
    }

    /// A pipe to the console that is on stdio, and its pump; `None` if no console is on stdio.
    ///
    /// # Errors
    /// There is no guest, or a thread or pipe cannot be created.
    pub fn stdin(&self) -> Result<Option<(PipeWriter, InputPump)>, CodedError> {
        let stdin = self.lease()?.present().consoles.stdin();
        stdin.map_err(|error| {
            CodedError::new(ErrorCode::Console, "cannot send input to the VM's console")
                .with_fix(error.to_string())
        })
    }

    /// Resets the guest and runs it.
    ///
    /// # Errors
    /// There is no guest, or the VMM's error.
    pub fn reset(&self) -> Result<(), CodedError> {
        self.options
            .mirrors
            .check_kernel(&self.lease()?.spec().boot.kernel)?;
        self.change(|guest| {
            // Output stays held if this fails, so the guest can still reboot.
            if let Err(error) = self.drop_standby() {
                tracing::warn!(%error, "resetting the VM while its output is held");
            }
            guest.reset()
        })
    }

    /// Ends the guest for `reason`. Returns the reason for which it ended, which is another one if
    /// it had ended before. Then nothing of the guest is left in this process.
    pub fn end(&self, reason: ExitReason) -> ExitReason {
        let reason = match self.exit_reason() {
            Some(reason) => reason,
            None => self.holder().at_end(reason),
        };
        let mut inner = self.inner();
        if let Slot::Ended(reason) = &inner.slot {
            return reason.clone();
        }
        let before = std::mem::replace(&mut inner.slot, Slot::Ended(reason.clone()));
        drop(inner);
        self.protection.close(&reason);
        // Closing the mirrors can take seconds, and fails the writes that are waiting.
        if let Slot::Present(present) = &before {
            present.guest.halt();
        }
        self.options.mirrors.close();
        let mut is_gone = true;
        if let Slot::Present(present) = before {
            self.cancel_migration();
            self.cancel_memory_copy(None);
            present.consoles.leave();
            present.guest.interrupt();
            if matches!(*self.migration(), Migration::Arriving) {
                // A device may be waiting for memory. It must not go on with zeros, so it stays
                // until the process ends.
                present.guest.abandon();
                std::mem::forget(present.clone());
            }
            self.ending.send_replace(true);
            drop(self.await_leases());
            let guest = Arc::into_inner(present.guest);
            is_gone = guest.is_some();
            if let Some(guest) = &guest {
                self.record_changes(guest);
            }
        }
        // A request that still holds the guest may write to a disk.
        if is_gone {
            self.holder().release_disk();
        }
        self.taps.clear();
        self.options.files.clear();
        self.ended.raise();
        reason
    }

    /// Why the guest ended; `None` if it has not. May be set before the end is complete.
    #[must_use]
    pub fn exit_reason(&self) -> Option<ExitReason> {
        match &self.inner().slot {
            Slot::Ended(reason) => Some(reason.clone()),
            _ => None,
        }
    }

    /// Readable once the end is complete.
    #[must_use]
    pub fn ended(&self) -> BorrowedFd<'_> {
        self.ended.as_fd()
    }

    /// Whether this process has no guest, never had one, and is not building one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        matches!(self.inner().slot, Slot::Empty) && !self.cluster.awaits_guest()
    }

    fn open_ends(&self, spec: &GuestSpec) -> Result<(Ends, Attachments), CodedError> {
        let files = &self.options.files;
        let opened = Ends::open(spec, self.options.attachable, files);
        let (ends, mut attachments) = opened.map_err(|error| error.coded())?;
        attachments.files = files.clone();
        attachments.mirrors = self.options.mirrors.for_vmm();
        attachments.has_lease = self.options.has_lease;
        attachments.retries_disk_errors = self.options.retries_disk_errors;
        attachments.mtus.clone_from(&self.options.mtus);
        attachments.dirty_tracking = self.options.dirty_tracking;
        attachments.processor = self.options.processor;
        attachments.taps = self.taps.copies()?;
        Ok((ends, attachments))
    }

    fn build(
        self: &Arc<Self>,
        build: impl FnOnce() -> Result<(Guest, Ends), CodedError>,
    ) -> Result<(), CodedError> {
        {
            let mut inner = self.inner();
            if !matches!(inner.slot, Slot::Empty) {
                let message = "this VM process has already been used for a VM";
                return Err(CodedError::new(ErrorCode::WrongState, message)
                    .with_fix("start a separate VM process for each VM"));
            }
            inner.slot = Slot::Building;
        }
        let built = build().and_then(|(guest, ends)| {
            let consoles = ends.connect(&guest).map_err(|error| error.coded())?;
            Ok(Present {
                guest: Arc::new(guest),
                consoles: Arc::new(consoles),
            })
        });
        let placed = self.place(built);
        self.apply_limits();
        self.apply_hold();
        placed.and_then(|()| self.watch())
    }

    /// Makes `built` the guest of this machine, unless the machine was ended meanwhile.
    fn place(&self, built: Result<Present, CodedError>) -> Result<(), CodedError> {
        let mut inner = self.inner();
        if !matches!(inner.slot, Slot::Building) {
            drop(inner);
            return built.and(Err(CodedError::new(
                ErrorCode::WrongState,
                "the VM was stopped while it was being created",
            )));
        }
        let (slot, placed) = match built {
            Ok(present) => (Slot::Present(present), Ok(())),
            Err(error) => (Slot::Empty, Err(error)),
        };
        inner.slot = slot;
        placed
    }

    /// Changes the guest, one caller at a time.
    fn change<T>(
        &self,
        action: impl FnOnce(&Guest) -> Result<T, GuestError>,
    ) -> Result<T, CodedError> {
        self.change_as(|guest| action(guest).map_err(|error| error.coded()))
    }

    fn change_as<T>(
        &self,
        action: impl FnOnce(&Guest) -> Result<T, CodedError>,
    ) -> Result<T, CodedError> {
        let _alone = locked(&self.change);
        self.migration().refuse()?;
        action(&*self.lease()?)
    }

    fn with_guest<T>(
        &self,
        action: impl FnOnce(&Guest) -> Result<T, GuestError>,
    ) -> Result<T, CodedError> {
        action(&*self.lease()?).map_err(|error| error.coded())
    }

    /// The guest. Its end waits until the lease is dropped.
    fn lease(&self) -> Result<Lease<'_>, CodedError> {
        let mut inner = self.inner();
        let (message, fix) = match &inner.slot {
            Slot::Present(present) => {
                let present = Some(present.clone());
                inner.leases += 1;
                return Ok(Lease {
                    machine: self,
                    present,
                });
            }
            Slot::Empty => ("this process has no VM yet", "create or restore one first"),
            Slot::Building => (
                "the VM is still being created",
                "wait until it has been created",
            ),
            Slot::Ended(_) => ("the VM has exited", "start a new VM process"),
        };
        Err(CodedError::new(ErrorCode::WrongState, message).with_fix(fix))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        locked(&self.inner)
    }
}

/// A use of the guest. The guest's end waits for it.
struct Lease<'machine> {
    machine: &'machine GuestSlot,
    /// `None` only during `drop`.
    present: Option<Present>,
}

impl Lease<'_> {
    fn present(&self) -> &Present {
        self.present.as_ref().expect("taken only by drop")
    }
}

impl Deref for Lease<'_> {
    type Target = Guest;

    fn deref(&self) -> &Guest {
        &self.present().guest
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        // The guest must be released before the waiting end is notified.
        self.present = None;
        self.machine.inner().leases -= 1;
        self.machine.returned.notify_all();
    }
}

/// A document as JSON.
fn json(document: &impl serde::Serialize) -> String {
    serde_json::to_string(document).expect("receipts have only names for keys")
}
