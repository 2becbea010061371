//! The right of this process to run its guest, if the guest belongs to a cluster.
//!
//! ```text
//!  daemon: Mandate, Prove, Revoke ---.
//!                                    v
//!  migration: relinquish, resume -> Holder -> the guest: run, pause, destroy
//!                                    ^
//!  disk lease: renewed, taken -------|
//!  guard: the proof has run out -----'
//! ```
//!
//! [`Runner`] has the rules; this module adds a clock and a guest. Everything that changes the right
//! to run takes the same lock, so a guest is never resumed after it had to pause. The clock is
//! `CLOCK_BOOTTIME`: it goes on while the host sleeps, and all processes of the host share it.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use godwit_control_plane::ownership::{self, RunCommand, RunEvent, Runner};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Epoch;
use godwit_proto::process::{ExitReason, Mandate, MandateState, Origin, Proof};
use godwit_vmm::opened::OpenedFiles;

use super::disk_lease::{DiskLease, LeaseRenewer};
use crate::locked;

/// How long the guard sleeps when no time limit is set.
const LONG: Duration = Duration::from_secs(3600);

/// Time since the host was started, including sleep. Proofs end at such a time.
#[must_use]
pub fn boot_time() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// The guest as its mandate controls it. The lock on the right to run is held during each call.
pub(super) trait GuestControl: Send + Sync {
    /// Runs the guest; does nothing if it is not built yet.
    fn run(&self) -> Result<(), CodedError>;
    /// Stops the guest's vCPUs.
    fn pause(&self) -> Result<(), CodedError>;
    /// Sets the time after which no vCPU and no disk of the guest does anything, whether or not it
    /// was paused by then; `None`: no such time.
    fn fence(&self, until: Option<Duration>);
    /// Sends the console sessions on to the next process.
    fn hand_over_consoles(&self);
    /// Ends the guest.
    fn destroy(&self, reason: ExitReason);
}

/// The right of this process to run its guest.
pub struct Holder {
    inner: Mutex<Inner>,
    /// Notified when the guard may have to wake at another time.
    changed: Condvar,
    me: Weak<Self>,
    ward: Weak<dyn GuestControl>,
    /// Where the file of the lease on a disk may be open already.
    files: OpenedFiles,
}

#[derive(Default)]
struct Inner {
    held: Option<Held>,
    guarded: bool,
    /// Whether the guest was asked to power off because this process got a signal.
    terminating: bool,
}

struct Held {
    mandate: Mandate,
    runner: Runner,
    /// Whether the guest has ever run under this mandate.
    ran: bool,
    /// Whether the guest was given up, or another process has a later epoch.
    over: bool,
    /// Why the process is ending before its incoming VM has run.
    never_ran: Option<CodedError>,
    disk: Disk,
}

/// The guest's lease on a disk.
enum Disk {
    /// The guest has none, or it was released.
    None,
    /// The lease is taken when the guest has been handed over.
    Awaited(Box<DiskLease>),
    Kept(LeaseRenewer),
}

impl Held {
    /// Starts to take and renew the lease on the disk, because the guest belongs to this process or
    /// may do so soon.
    fn keep_disk(&mut self, holder: &Weak<Holder>) -> Result<(), CodedError> {
        match std::mem::replace(&mut self.disk, Disk::None) {
            Disk::Awaited(lease) => self.disk = Disk::Kept(lease.keep(holder.clone())?),
            other => self.disk = other,
        }
        Ok(())
    }

    /// Gives up the guest, which is paused, for good under this mandate.
    fn relinquish(&mut self) {
        self.runner.relinquish();
        self.over = true;
        if let Disk::Kept(renewer) = &self.disk {
            renewer.give_up();
        }
    }
}

impl Holder {
    pub(super) fn new(ward: Weak<dyn GuestControl>, files: OpenedFiles) -> Arc<Self> {
        Arc::new_cyclic(|me| Self {
            inner: Mutex::default(),
            changed: Condvar::new(),
            me: me.clone(),
            ward,
            files,
        })
    }

    /// Pauses the VM and ends its mandate, if `next` is a later one for the same VM. The cluster revives a VM whenever its
    /// target reports that it never ran, even if the migration failed before this process had relinquished it.
    pub(super) fn make_way_for(&self, next: &Mandate) {
        let mut inner = self.inner();
        let Some(held) = inner.held.as_mut().filter(|held| {
            !held.over && held.mandate.guest == next.guest && held.mandate.epoch < next.epoch
        }) else {
            return;
        };
        if held.runner.is_running() {
            self.carry_out(RunCommand::Pause);
        }
        held.relinquish();
        self.changed.notify_all();
    }

    /// Takes a mandate: the first one, or one with a later epoch after the last one is over.
    ///
    /// # Errors
    /// The last mandate is not over, the epoch is not later, or the lease on the disk cannot be renewed.
    pub(super) fn take(self: &Arc<Self>, mandate: Mandate) -> Result<(), CodedError> {
        // The disk may be slow, so the lock is not held meanwhile.
        let terms = mandate.disk.as_ref();
        let disk =
            terms.map(|terms| DiskLease::open(mandate.guest, mandate.epoch, terms, &self.files));
        let disk = disk.transpose()?;
        let mut inner = self.inner();
        if let Some(held) = &inner.held {
            if held.mandate == mandate {
                return Ok(());
            }
            if held.mandate.guest != mandate.guest || mandate.epoch <= held.mandate.epoch {
                let text = format!(
                    "this process already owns VM {} in epoch {}",
                    held.mandate.guest, held.mandate.epoch
                );
                return Err(CodedError::new(ErrorCode::WrongState, text).with_fix(
                    "use a separate VM process for each VM, and a later epoch for the same VM",
                ));
            }
            if !held.over {
                let text = format!(
                    "this process still owns the VM in epoch {}",
                    held.mandate.epoch
                );
                return Err(CodedError::new(ErrorCode::WrongState, text)
                    .with_fix("revoke the epoch, or wait for the migration to complete"));
            }
        }
        let origin = match mandate.origin {
            Origin::Fresh => ownership::Origin::Fresh,
            Origin::FailedOver => ownership::Origin::FailedOver {
                has_disk_lease: disk.is_some(),
            },
            Origin::Moved(_) => ownership::Origin::Moved,
        };
        let mut held = Held {
            runner: Runner::new(mandate.epoch, mandate.leased, origin),
            mandate,
            ran: false,
            over: false,
            never_ran: None,
            disk: disk.map_or(Disk::None, |lease| Disk::Awaited(Box::new(lease))),
        };
        if origin != ownership::Origin::Moved {
            held.keep_disk(&self.me)?;
        }
        inner.held = Some(held);
        if !inner.guarded {
            inner.guarded = true;
            let holder = self.clone();
            crate::spawn("guard", move || holder.guard())?;
        }
        self.handle(&mut inner, RunEvent::Tick);
        Ok(())
    }

    /// Extends the right to run with a proof of the node's lease.
    pub(super) fn prove(&self, proof: Proof) {
        let until = Duration::from_nanos(proof.until_ns);
        let epoch = proof.epoch;
        self.handle(&mut self.inner(), RunEvent::NodeLease { epoch, until });
    }

    /// Extends the right to run with the lease on the disk, which holds until `until`.
    pub(super) fn prove_on_disk(&self, epoch: Epoch, until: Duration) {
        self.handle(&mut self.inner(), RunEvent::DiskLease { epoch, until });
    }

    /// Releases the lease on the disk, because the guest is gone from this process. The next
    /// process can then take it at once.
    pub(super) fn release_disk(&self) {
        let kept = {
            let mut inner = self.inner();
            let held = inner.held.as_mut();
            held.map(|held| std::mem::replace(&mut held.disk, Disk::None))
        };
        if let Some(Disk::Kept(renewer)) = kept {
            renewer.release();
        }
    }

    /// Sets whether the guest needs a proof to run, because it could be started on another node.
    pub(super) fn set_leased(&self, leased: bool) {
        let mut inner = self.inner();
        if let Some(held) = &mut inner.held {
            held.mandate.leased = leased;
        }
        self.handle(&mut inner, RunEvent::Leased(leased));
    }

    /// Another process may run the guest under `epoch`.
    pub(super) fn revoke(&self, epoch: Epoch) {
        self.handle(&mut self.inner(), RunEvent::NewerEpoch(epoch));
    }

    /// Runs the guest, which was just built, if it may run.
    pub(super) fn built(&self) {
        let inner = self.inner();
        if let Some(held) = inner.held.as_ref().filter(|held| held.runner.is_running()) {
            self.fence(held);
            self.carry_out(RunCommand::Run);
        }
    }

    /// Has a power-off from now on reported as [`ExitReason::Stopped`]. It is the response to a signal, and the
    /// cluster must not take it for the guest's own decision to stay off.
    pub fn set_terminating(&self) {
        self.inner().terminating = true;
    }

    /// Whether [`Self::set_terminating`] was called.
    pub(super) fn is_terminating(&self) -> bool {
        self.inner().terminating
    }

    /// Returns the reason of the guest's end, which is `reason` unless the guest was to be moved here and
    /// never ran. Such a guest can never run from here on, so the reason is [`ExitReason::NeverRan`],
    /// after which the source may resume the guest.
    pub(super) fn at_end(&self, reason: ExitReason) -> ExitReason {
        let mut inner = self.inner();
        let reason = match reason {
            ExitReason::PowerOff if inner.terminating => ExitReason::Stopped,
            reason => reason,
        };
        let Some(held) = &mut inner.held else {
            return reason;
        };
        if held.ran || !matches!(held.mandate.origin, Origin::Moved(_)) {
            return reason;
        }
        held.relinquish();
        self.changed.notify_all();
        let error = match reason {
            ExitReason::Failed(error) | ExitReason::NeverRan(error) => error,
            _ => CodedError::new(
                ErrorCode::Cancelled,
                "the VM process exited before the handover",
            ),
        };
        ExitReason::NeverRan(held.never_ran.get_or_insert(error).clone())
    }

    /// The mandate, its state, and whether the guest ever ran under it.
    pub(crate) fn standing(&self) -> Option<(Mandate, MandateState, bool)> {
        let inner = self.inner();
        let held = inner.held.as_ref()?;
        let state = match () {
            // The slot learns the reason a moment later. Until then, the daemon would take `Over` for a missing lease.
            () if let Some(error) = &held.never_ran => {
                MandateState::Ended(ExitReason::NeverRan(error.clone()))
            }
            () if held.over => MandateState::Over,
            () if held.runner.is_running() => MandateState::Running,
            () if held.ran => MandateState::Suspended,
            () => MandateState::Waiting,
        };
        Some((held.mandate.clone(), state, held.ran))
    }

    /// The mandate.
    pub(crate) fn mandate(&self) -> Option<Mandate> {
        self.inner().held.as_ref().map(|held| held.mandate.clone())
    }

    /// Runs the guest with `run`, if it may run. A migration has brought all of it here, and the
    /// source has relinquished it.
    ///
    /// # Errors
    /// There is no live proof, or `run` fails; the guest then never runs under this epoch.
    pub(crate) fn handed_over(
        &self,
        run: impl FnOnce() -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let mut inner = self.inner();
        let Some(held) = &mut inner.held else {
            return run();
        };
        let may = held.runner.handle(RunEvent::HandedOver, boot_time());
        self.fence(held);
        let outcome = match may {
            Some(RunCommand::Run) => run(),
            _ => Err(CodedError::new(
                ErrorCode::NoLease,
                "cannot run the VM on this node: the node has no valid lease",
            )
            .with_fix(
                "the VM remains on the source node; check that this node can reach the leader",
            )),
        };
        held.ran |= outcome.is_ok();
        match &outcome {
            Ok(()) => {
                // The guest runs here. Without a lease on the disk it depends on the node's lease.
                if let Err(error) = held.keep_disk(&self.me) {
                    tracing::error!(%error, "cannot acquire the VM's disk lease");
                }
            }
            Err(_) => held.relinquish(),
        }
        self.changed.notify_all();
        outcome
    }

    /// Runs the guest with `run`, at its start or after a migration that failed, if it may run now.
    /// Otherwise it runs as soon as it may.
    ///
    /// # Errors
    /// The guest was relinquished, or `run` fails.
    pub(crate) fn goes_on(
        &self,
        run: impl FnOnce() -> Result<(), CodedError>,
    ) -> Result<(), CodedError> {
        let inner = self.inner();
        match &inner.held {
            Some(held) if held.over => Err(CodedError::new(
                ErrorCode::StaleEpoch,
                "the VM was migrated away and cannot run here in this epoch",
            )
            .with_fix("the cluster must first assign a later epoch to this process")),
            Some(held) if !held.runner.is_running() => Ok(()),
            _ => run(),
        }
    }

    /// Gives up the guest, which is paused, for good under this epoch.
    pub(crate) fn relinquish(&self) {
        if let Some(held) = &mut self.inner().held {
            held.relinquish();
            if let Some(ward) = self.ward.upgrade() {
                ward.hand_over_consoles();
            }
        }
        self.changed.notify_all();
    }

    fn handle(&self, inner: &mut Inner, event: RunEvent) {
        let Some(held) = &mut inner.held else { return };
        let command = held.runner.handle(event, boot_time());
        self.fence(held);
        match command {
            Some(RunCommand::Run) => held.ran = true,
            Some(RunCommand::Destroy) => held.over = true,
            _ => {}
        }
        if let Some(command) = command {
            self.carry_out(command);
        }
        self.changed.notify_all();
    }

    /// Makes the guest stop at the end of its last proof, even if it is paused late.
    fn fence(&self, held: &Held) {
        if let Some(ward) = self.ward.upgrade() {
            // A paused guest keeps the fence that stopped it.
            if held.runner.is_running() {
                ward.fence(held.runner.deadline());
            }
        }
    }

    fn carry_out(&self, command: RunCommand) {
        let Some(ward) = self.ward.upgrade() else {
            return;
        };
        let done = match command {
            RunCommand::Run => ward.run(),
            RunCommand::Pause => {
                tracing::warn!("paused the VM: it has no valid proof of ownership");
                ward.pause()
            }
            RunCommand::Destroy => {
                // The end waits for requests under way, and the caller may be one of them.
                thread::spawn(move || ward.destroy(ExitReason::Failed(superseded())));
                Ok(())
            }
        };
        if let Err(error) = done {
            // A guest that cannot be paused must not go on running.
            tracing::error!(%error, ?command, "cannot change the VM's run state");
            if command == RunCommand::Pause {
                std::process::abort();
            }
        }
    }

    /// Pauses the guest when its proof has run out, even if the daemon is dead.
    fn guard(&self) {
        let mut inner = self.inner();
        while self.ward.strong_count() > 0 {
            let due = inner.held.as_ref().and_then(|held| held.runner.deadline());
            let wait = due.map_or(LONG, |due| due.saturating_sub(boot_time()));
            if wait.is_zero() {
                self.handle(&mut inner, RunEvent::Tick);
                continue;
            }
            let waited = self.changed.wait_timeout(inner, wait);
            inner = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        locked(&self.inner)
    }
}

/// The reason why a copy of a guest with an old epoch is destroyed.
fn superseded() -> CodedError {
    CodedError::new(
        ErrorCode::StaleEpoch,
        "the VM is now owned by another process with a later epoch",
    )
}

#[cfg(test)]
mod tests {
    use godwit_proto::id::{GuestId, MigrationId};

    use super::*;
    use crate::guest_process::guest_slot::GuestSlot;

    #[test]
    fn a_target_that_is_ending_already_reports_its_reason() {
        let holder = Holder::new(Weak::<GuestSlot>::new(), OpenedFiles::default());
        let mandate = Mandate {
            guest: GuestId::from_bytes([1; 16]),
            epoch: Epoch::new(2),
            leased: false,
            origin: Origin::Moved(MigrationId::from_bytes([2; 16])),
            disk: None,
        };
        holder.take(mandate).unwrap();
        let error = CodedError::new(ErrorCode::Other, "no firmware");
        holder.at_end(ExitReason::Failed(error.clone()));
        assert_eq!(
            holder.standing().unwrap().1,
            MandateState::Ended(ExitReason::NeverRan(error))
        );
    }
}
