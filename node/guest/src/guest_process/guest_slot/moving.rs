//! Migrations of the guest of this process, from here or to here.

use std::io;
use std::sync::{Arc, MutexGuard};
use std::thread;
use std::time::Duration;

use godwit_control_plane::feature_level::unconverted_disks;
use godwit_migration::driver::{Controls, Window};
use godwit_migration::fault::{Faults, Side};
use godwit_migration::forecast::Forecast;
use godwit_migration::report::{Outcome, Progress, Receipt};
use godwit_migration::transport::{Fingerprint, Token};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::GuestSpec;
use godwit_proto::id::MigrationId;
use godwit_proto::migrate::Mode;
use godwit_proto::process::{ExitReason, Mandate, MandateState, MigrateRequest};
use godwit_vmm::guest::{Guest, InheritedResources};
use tokio::sync::watch;

use super::GuestSlot;
use crate::guest_process::mirrors::Mirrors;
use crate::guest_process::retained_memory;
use crate::locked;
use crate::migrate::{self, Arrived, Leaver, disks};

/// Whether the guest is being moved.
pub(super) enum Migration {
    None,
    UnderWay {
        /// Whether the target is another process of this host.
        local: bool,
        cancel: watch::Sender<bool>,
        shown: watch::Receiver<Option<Progress>>,
        faults: Faults,
    },
    /// The guest came from elsewhere, and some of its memory is still missing.
    Arriving,
    /// The guest runs elsewhere, or may run there, so it never runs here again.
    GivenAway {
        /// The migration after which the guest's memory can be taken over, for its way back.
        left_by: Option<MigrationId>,
    },
}

impl Migration {
    /// Refuses a change of a guest that is being moved.
    pub(super) fn refuse(&self) -> Result<(), CodedError> {
        let (message, fix) = match self {
            Self::None => return Ok(()),
            Self::UnderWay { .. } => (
                "the VM is being migrated",
                "wait for the migration to complete, or cancel it",
            ),
            Self::Arriving => (
                "the VM was just migrated here, and post-copy is still transferring its memory",
                "wait for post-copy to complete",
            ),
            Self::GivenAway { .. } => (
                "the VM was handed over and may be running on the target",
                "check the target; if the VM is running there, stop this process",
            ),
        };
        Err(CodedError::new(ErrorCode::WrongState, message).with_fix(fix))
    }
}

impl GuestSlot {
    /// All memory of the guest that came from elsewhere is here. `arrived` describes its migration, if
    /// the guest can move back.
    pub fn has_arrived(self: &Arc<Self>, arrived: Option<Arrived>) {
        // The source may have been repeating a thaw.
        self.ensure_thawed(crate::guest_process::agent::Frozen::Possibly);
        *locked(&self.arrived) = arrived;
        let mut migration = self.migration();
        if let Migration::Arriving = *migration {
            *migration = Migration::None;
        }
    }

    /// Ends the guest, because it runs without memory that can never arrive.
    pub fn lose_memory(&self, error: &CodedError) {
        self.end(ExitReason::Failed(error.clone()));
    }

    /// Moves the guest to the target of `request`. The receipt has the outcome; after a successful
    /// move the guest has ended here.
    ///
    /// # Errors
    /// There is no guest, another migration is under way, or the target was not reached. The guest
    /// then runs on here.
    pub fn migrate(&self, request: &MigrateRequest) -> Result<Receipt, CodedError> {
        self.migrate_as(request, None, None)
    }

    /// As [`GuestSlot::migrate`], under the id that the cluster gave the migration. The guest is not
    /// handed over before `window` is open.
    pub(super) fn migrate_as(
        &self,
        request: &MigrateRequest,
        id: Option<MigrationId>,
        window: Option<Window>,
    ) -> Result<Receipt, CodedError> {
        let lease = self.lease()?;
        let owned = self.holder().mandate().is_some();
        self.options.mirrors.check_write_errors()?;
        let spec = lease.spec();
        if owned && id.is_none() && spec.disks.iter().any(disks::moves) {
            let text = "only the VM's cluster can migrate its local disks";
            return Err(
                CodedError::new(ErrorCode::WrongState, text).with_fix("use `godwit vm migrate`")
            );
        }
        let mirrors = self.replicated_disks(&spec, request.terms.mode)?;
        let controls = self.begin_move(request, window)?;
        let guest = lease.present().guest.clone();
        // Checked after `begin_move`, which waits for snapshots. A cluster pauses its VMs with a hold, and those can migrate.
        if !owned && !guest.is_running() {
            *self.migration() = Migration::None;
            let text = "cannot migrate a standalone VM that is paused or has not started";
            return Err(CodedError::new(ErrorCode::WrongState, text).with_fix(
                "run `godwit vmm-ctl --socket SOCKET resume`, then migrate it with the same token",
            ));
        }
        self.cancel_memory_copy(None);
        // The memory that the target has kept of the guest is valid until pages have been sent.
        let arrived = locked(&self.arrived).clone();
        let dialers = &self.forecast_identities;
        let leaver = self.leaver(id, mirrors);
        let mut moved =
            migrate::move_guest(guest.clone(), request, leaver, arrived, controls, dialers);
        self.options.mirrors.cancel_handover();
        if moved.is_ok() {
            *locked(&self.arrived) = None;
        }
        let outcome = moved
            .as_ref()
            .ok()
            .and_then(|receipt| receipt.outcome.clone());
        *self.migration() = match &outcome {
            Some(Outcome::Completed | Outcome::Unconfirmed(_)) => {
                Migration::GivenAway { left_by: None }
            }
            _ => Migration::None,
        };
        self.forget_handover_if_revived();
        // A guest of a cluster that was given away runs here again only under a later epoch.
        if let (Some(Outcome::NeverStarted(_)), Ok(receipt)) = (&outcome, &mut moved)
            && !owned
            && let Err(error) = lease.resume()
        {
            let stuck = CodedError::from_error(ErrorCode::SourceStuck, &error).with_fix(
                "the VM did not start on the target either; fix the cause and resume it here",
            );
            receipt.outcome = Some(Outcome::SourceStuck(stuck));
        }
        if owned && let Some(Outcome::Completed) = outcome {
            // The daemon kills this process, so it cannot do this later.
            self.record_changes(&guest);
            lease.present().consoles.await_handover();
            // The node's daemon takes the memory, if it is to be kept.
            *self.migration() = Migration::GivenAway { left_by: id };
        } else if let (Some(Outcome::Completed), Ok(receipt)) = (&outcome, &mut moved)
            && let Err(error) = keep_memory(&guest, receipt, request)
        {
            let warning = format!(
                "cannot retain guest memory for a later migration back to this host: {error}"
            );
            tracing::warn!("{warning}");
            receipt.warnings.push(warning);
        }
        drop((guest, lease));
        // The cluster ends the process when the guest runs elsewhere.
        if let Some(Outcome::Completed) = outcome
            && !owned
        {
            self.end(ExitReason::Migrated);
        }
        moved
    }

    /// Keeps the VM's memory and its KVM object, but none of its devices, until the result is dropped.
    pub(crate) fn hold_memory(&self) -> Option<impl Sized + use<>> {
        Some(self.lease().ok()?.dirty_log().clone())
    }

    /// The local disks that a migration in `mode` hands over as replicas.
    ///
    /// # Errors
    /// A cluster's VM has local disks without replicas, so it would arrive without their content.
    pub(crate) fn replicated_disks(
        &self,
        spec: &GuestSpec,
        mode: Option<Mode>,
    ) -> Result<Mirrors, CodedError> {
        let mirrors = &self.options.mirrors;
        if mode == Some(Mode::Local) {
            return Ok(mirrors.only_replicated());
        }
        let has_local_disks =
            self.holder().mandate().is_some() && spec.disks.iter().any(disks::moves);
        match has_local_disks && !mirrors.are_replicated() {
            true => Err(unconverted_disks(&spec.name)),
            false => Ok(mirrors.clone()),
        }
    }

    /// The content of one of the VM's disks.
    pub(crate) fn disk_content(&self, id: &str) -> Option<godwit_vmm::guest::DiskContent> {
        self.lease().ok()?.disk_content(id)
    }

    /// Takes a mandate: the first, or a later one that revives the VM.
    pub(super) fn take_mandate(&self, mandate: Mandate) -> Result<(), CodedError> {
        // A migration in progress decides itself whether the VM is relinquished.
        let is_settled = matches!(*self.migration(), Migration::None);
        if is_settled {
            self.holder().make_way_for(&mandate);
        }
        self.holder().take(mandate)?;
        self.forget_handover_if_revived();
        Ok(())
    }

    /// The cluster may revive the VM before or after its migration ends unconfirmed. It can then migrate again.
    fn forget_handover_if_revived(&self) {
        let standing = self.holder().standing();
        if standing.is_some_and(|(_, state, _)| state != MandateState::Over) {
            let mut migration = self.migration();
            if let Migration::GivenAway { .. } = *migration {
                *migration = Migration::None;
            }
        }
    }

    /// Forecasts the result of [`GuestSlot::migrate`]: watches the guest for about `watch` and sends samples of its
    /// memory. The guest is not changed.
    ///
    /// # Errors
    /// As [`GuestSlot::migrate`], or every reason for which the target would refuse the guest.
    pub fn forecast(
        &self,
        request: &MigrateRequest,
        watch: Duration,
    ) -> Result<Forecast, CodedError> {
        let lease = self.lease()?;
        // Both need the dirty log, and a forecast is not worth the VM's protection.
        if !self.wait_unprotected(Duration::from_secs(1)) {
            return Err(CodedError::new(
                ErrorCode::WrongState,
                "cannot make a forecast for a VM that has a standby",
            )
            .with_fix("`godwit vm show` has its measured bandwidth; for a forecast, set `--failover restart` first"));
        }
        let controls = self.begin_move(request, None)?;
        let guest = lease.present().guest.clone();
        let dialers = &self.forecast_identities;
        let leaver = self.leaver(None, Mirrors::default());
        let forecast = migrate::forecast(&guest, request, watch, leaver, controls, dialers);
        *self.migration() = Migration::None;
        forecast
    }

    /// Marks the guest as moving, which refuses all other changes.
    fn begin_move(
        &self,
        request: &MigrateRequest,
        window: Option<Window>,
    ) -> Result<Controls, CodedError> {
        let (cancel, cancelled) = watch::channel(false);
        let (progress, shown) = watch::channel(None);
        // Waits for changes under way; later ones see the migration.
        let _alone = locked(&self.change);
        self.drop_standby()?;
        let mut migration = self.migration();
        // At the target, its power-off would count as the guest's own decision to stay off.
        if self.holder().is_terminating() {
            let text = "the VM is shutting down because its process was asked to exit";
            return Err(CodedError::new(ErrorCode::WrongState, text)
                .with_fix("migrate it after it has restarted"));
        }
        self.refuse_move(&migration, request)?;
        let faults = std::mem::take(&mut *locked(&self.faults));
        *migration = Migration::UnderWay {
            local: request.terms.mode == Some(Mode::Local),
            cancel,
            shown,
            faults: faults.clone(),
        };
        Ok(Controls {
            cancel: cancelled,
            progress,
            faults,
            window,
        })
    }

    pub(super) fn leaver(&self, id: Option<MigrationId>, mirrors: Mirrors) -> Leaver {
        Leaver {
            id,
            holder: self.holder().clone(),
            mirrors,
            local_disks: self.options.mirrors.clone(),
        }
    }

    fn refuse_move(
        &self,
        migration: &Migration,
        request: &MigrateRequest,
    ) -> Result<(), CodedError> {
        let already = |text| CodedError::new(ErrorCode::AlreadyMigrating, text);
        if let Migration::UnderWay { .. } = migration {
            return Err(already("the VM is already being migrated")
                .with_fix("wait for the migration to complete, or cancel it"));
        }
        let token = request.token.trim().parse::<Token>();
        if token.is_ok_and(|token| self.awaited_as.get() == Some(&token.target)) {
            return Err(already(
                "the VM is already on the target: the token was issued by its own VM process",
            )
            .with_fix("use a token from a different `godwit receive`"));
        }
        migration.refuse()
    }

    /// Sets the certificate by which the source of the guest knows this process.
    pub fn await_as(&self, certificate: Fingerprint) {
        // A process awaits one guest in its life.
        let _ = self.awaited_as.set(certificate);
    }

    /// Injects `faults` into the next migration, and resumes a held one.
    ///
    /// # Errors
    /// This process was started without `--chaos`, or a fault is invalid.
    pub fn inject_faults(&self, faults: &[String]) -> Result<(), CodedError> {
        if !self.options.chaos {
            let text = "fault injection is disabled: the VM process was started without --chaos";
            return Err(
                CodedError::new(ErrorCode::WrongState, text).with_fix("start the VM with --chaos")
            );
        }
        *locked(&self.faults) = migrate::fault::plan(faults, Side::Source)?;
        if let Migration::UnderWay { faults, .. } = &*self.migration() {
            faults.resume();
        }
        Ok(())
    }

    /// The memory and taps for the process of this host to which the guest is moving; or the memory that the guest left
    /// behind, with the migration by which it left.
    ///
    /// # Errors
    /// The guest is not moving within the host and has not left, or the VMM's error.
    pub fn inherited(&self) -> Result<(InheritedResources, Option<MigrationId>), CodedError> {
        if let Some((copy, id)) = self.take_copy() {
            return Ok((copy, Some(id)));
        }
        let left_by = match &*self.migration() {
            Migration::UnderWay { local: true, .. } => None,
            Migration::GivenAway {
                left_by: Some(left_by),
            } => Some(*left_by),
            _ => {
                let message = "no local migration is in progress for this VM";
                return Err(CodedError::new(ErrorCode::WrongState, message)
                    .with_fix("start one with `godwit migrate --mode local`"));
            }
        };
        let mut inherited = self.with_guest(|guest| {
            if left_by.is_some() {
                // The next owner of the file may punch holes for post-copy.
                guest.ram().suspend_huge_pages();
            }
            guest.inherited()
        })?;
        if left_by.is_some() {
            inherited.taps = None;
        }
        Ok((inherited, left_by))
    }

    /// The progress of the migration under way; `None` if there is none.
    #[must_use]
    pub fn migration_progress(&self) -> Option<Progress> {
        match &*self.migration() {
            Migration::UnderWay { shown, .. } => shown.borrow().clone(),
            Migration::None | Migration::Arriving | Migration::GivenAway { .. } => None,
        }
    }

    /// Cancels the migration under way, if that is still possible.
    pub fn cancel_migration(&self) {
        if let Migration::UnderWay { cancel, faults, .. } = &*self.migration() {
            // The migration may have ended just now; then there is nothing to cancel.
            let _ = cancel.send(true);
            faults.resume();
        }
    }

    pub(super) fn migration(&self) -> MutexGuard<'_, Migration> {
        locked(&self.migration)
    }

    /// Cancels a migration and waits for its end, because a guest that resets starts again here. If
    /// memory is still arriving, waits for that.
    pub(super) fn end_migration(&self) {
        while matches!(
            *self.migration(),
            Migration::UnderWay { .. } | Migration::Arriving
        ) && self.exit_reason().is_none()
        {
            self.cancel_migration();
            thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Passes the memory of a guest that was moved away to a process that keeps it, if `request` asks
/// for that.
fn keep_memory(guest: &Guest, receipt: &Receipt, request: &MigrateRequest) -> io::Result<()> {
    let time = Duration::from_millis(request.terms.retain_ms.unwrap_or(0));
    if time.is_zero() || request.terms.mode == Some(Mode::Local) {
        return Ok(());
    }
    let id = receipt.migration.parse().map_err(io::Error::other)?;
    // The next owner of the file may punch holes for post-copy.
    guest.ram().suspend_huge_pages();
    retained_memory::start(guest.ram().file(), id, time)
}
