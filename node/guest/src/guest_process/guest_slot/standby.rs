//! The requests that make this process a primary or a standby, and what other requests must wait for.

use std::sync::{Arc, Mutex, OnceLock, TryLockError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_control_plane::ownership::standby::{is_switching_over, switchover_reason};
use godwit_proto::cluster::Standby;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Epoch;
use godwit_proto::process::{
    AwaitRequest, ExitReason, GuestStats, Response, StandbyPhase, StandbyRequest,
};

use super::GuestSlot;
use crate::guest_process::mirrors::Mirrors;
use crate::guest_process::spawn::UNHELD_OUTPUT;
use crate::locked;
use crate::migrate::standby::{FollowerEnd, PrimaryEnd, StatusCell};

/// The longest wait for a change of the status, or for the primary's thread.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct Protection {
    pub(super) status: Arc<StatusCell>,
    /// Held during a request to the primary.
    sending: Mutex<Sending>,
    /// Present until its release.
    primary: Mutex<Option<Arc<PrimaryEnd>>>,
    follower: OnceLock<Arc<FollowerEnd>>,
}

#[derive(Default)]
struct Sending {
    /// The newest standby that was protected or released. A late request must not revive it.
    newest: Option<Epoch>,
    thread: Option<JoinHandle<()>>,
}

impl Protection {
    fn primary(&self) -> Option<Arc<PrimaryEnd>> {
        locked(&self.primary).clone()
    }

    /// Ends the stream, because the process exits.
    pub(super) fn close(&self, reason: &ExitReason) {
        self.status.freeze();
        match (self.primary(), reason) {
            (Some(primary), ExitReason::Failed(error)) => primary.abandon(error.clone()),
            (Some(primary), _) => primary.end(None),
            (None, _) => {}
        }
        if let Some(follower) = self.follower.get() {
            follower.decide(false);
        }
    }
}

impl GuestSlot {
    pub(super) fn serve_standby(
        self: &Arc<Self>,
        request: StandbyRequest,
    ) -> Result<Response, CodedError> {
        let protection = &self.protection;
        let wrong_state = |text| CodedError::new(ErrorCode::WrongState, text);
        match request {
            StandbyRequest::Await(standby, request) => return self.follow(standby, request),
            StandbyRequest::Protect(standby) => self.protect(standby)?,
            StandbyRequest::Release(epoch) => {
                self.release(&mut locked(&protection.sending), epoch)?;
            }
            StandbyRequest::TakeOver => match protection.follower.get() {
                Some(follower) => follower.decide(true),
                None => return Err(wrong_state("this VM process is not a standby")),
            },
            StandbyRequest::SwitchOver if self.switch_over() => {}
            StandbyRequest::SwitchOver => {
                return Err(wrong_state("the VM has no standby that could take over"));
            }
            StandbyRequest::Wait(known) => {
                protection
                    .status
                    .wait(TIMEOUT, |status| status != known.as_ref());
            }
        }
        Ok(Response::Ok)
    }

    /// Asks the standby to take over, and returns whether there is one. Whatever the guest does from here on has an effect only
    /// if the standby is dropped instead (SBY-16).
    pub fn switch_over(&self) -> bool {
        let protection = &self.protection;
        let phase = protection.status.status().map(|status| status.phase);
        let is_protected = phase
            .is_some_and(|phase| phase == StandbyPhase::Protected || is_switching_over(&phase));
        let primary = protection.primary().filter(|_| is_protected);
        primary
            .inspect(|primary| primary.abandon(switchover_reason()))
            .is_some()
    }

    pub(super) fn stats(&self) -> Result<GuestStats, CodedError> {
        let mut stats = self.lease()?.stats();
        stats
            .devices
            .extend(self.protection.primary().map(|primary| primary.stats()));
        Ok(stats)
    }

    /// Gives up any standby, and waits until the cluster has removed it and the held output has left. No new one begins while
    /// the caller holds the lock for changes.
    pub(super) fn drop_standby(&self) -> Result<(), CodedError> {
        if let Some(primary) = self.protection.primary() {
            primary.end(None);
        }
        if self.wait_unprotected(TIMEOUT) {
            return Ok(());
        }
        Err(CodedError::new(
            ErrorCode::Busy,
            "the cluster has not removed the VM's standby yet",
        )
        .with_fix("check that this node can reach the leader, and try again"))
    }

    /// Waits until the current standby is released, and returns whether it is.
    pub(super) fn wait_unprotected(&self, timeout: Duration) -> bool {
        self.protection.primary().is_none_or(|primary| {
            self.protection.status.wait(timeout, |status| {
                status.is_none_or(|status| status.epoch != primary.epoch())
            })
        })
    }

    fn follow(
        self: &Arc<Self>,
        standby: Standby,
        request: AwaitRequest,
    ) -> Result<Response, CodedError> {
        self.check_epoch(standby.epoch)?;
        self.begin_awaiting()?;
        let (mirrors, status) = (self.options.mirrors.clone(), self.protection.status.clone());
        let started = FollowerEnd::start(self.clone(), mirrors, status, standby, request);
        let (follower, response) = started.inspect_err(|error| {
            self.end(ExitReason::Failed(error.clone()));
        })?;
        self.protection.follower.get_or_init(|| follower);
        Ok(response)
    }

    fn protect(self: &Arc<Self>, standby: Standby) -> Result<(), CodedError> {
        let protection = &self.protection;
        let mut sending = locked(&protection.sending);
        if sending.newest >= Some(standby.epoch) {
            return Ok(());
        }
        self.check_epoch(standby.primary_epoch)?;
        if protection.status.status().is_some() {
            let text = "the VM's previous standby has not been released yet";
            return Err(CodedError::new(ErrorCode::Busy, text).with_fix("try again in a moment"));
        }
        sending.newest = Some(standby.epoch);
        let is_unheld = cfg!(debug_assertions)
            && std::env::var_os(UNHELD_OUTPUT).is_some_and(|value| value == "1");
        let primary = PrimaryEnd::new(
            standby,
            protection.status.clone(),
            self.options.mirrors.clone(),
            !is_unheld,
        );
        *locked(&protection.primary) = Some(primary.clone());
        let (slot, end) = (self.clone(), primary.clone());
        let run = move || end.end(slot.run_primary(&end).err());
        match crate::spawn("checkpoint", run) {
            Ok(thread) => sending.thread = Some(thread),
            Err(error) => primary.end(Some(error)),
        }
        Ok(())
    }

    fn run_primary(&self, primary: &Arc<PrimaryEnd>) -> Result<(), CodedError> {
        let lease = self.lease()?;
        // A change that began earlier may be using the dirty log. Later ones see the primary.
        while !primary.has_ended() {
            let is_changing = matches!(self.change.try_lock(), Err(TryLockError::WouldBlock));
            if !is_changing && self.migration().refuse().is_ok() {
                return primary.run(
                    &lease.present().guest,
                    &self.leaver(None, Mirrors::default()),
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn release(&self, sending: &mut Sending, epoch: Epoch) -> Result<(), CodedError> {
        sending.newest = sending.newest.max(Some(epoch));
        let Some(primary) = self
            .protection
            .primary()
            .filter(|primary| primary.epoch() == epoch)
        else {
            return Ok(());
        };
        primary.release(&*self.lease()?);
        let deadline = Instant::now() + TIMEOUT;
        while sending
            .thread
            .as_ref()
            .is_some_and(|thread| !thread.is_finished())
        {
            if Instant::now() >= deadline {
                return Err(CodedError::new(
                    ErrorCode::Busy,
                    "the VM's last checkpoint is still in progress",
                )
                .with_fix("check the VM's disks"));
            }
            thread::sleep(POLL_INTERVAL);
        }
        sending.thread = None;
        *locked(&self.protection.primary) = None;
        self.protection.status.set(None);
        Ok(())
    }

    fn check_epoch(&self, epoch: Epoch) -> Result<(), CodedError> {
        match self.holder().mandate() {
            Some(mandate) if mandate.epoch == epoch => Ok(()),
            _ => Err(CodedError::new(
                ErrorCode::StaleEpoch,
                format!("this VM process has no mandate for epoch {epoch}"),
            )),
        }
    }
}
