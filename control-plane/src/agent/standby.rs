//! The nodes of a primary and of its standby (`docs/spec/standby.md`).
//!
//! | state of the primary | action |
//! |---|---|
//! | the standby listens | `Protect` |
//! | a checkpoint was acknowledged | propose `Arm` |
//! | a drain has asked for a switchover | `SwitchOver` |
//! | the stream has ended | propose `Drop`; if the standby is better connected or asked to take over, only after it had time to |
//! | the log has removed the standby | `Release` |
//! | the process has died | report that only after the standby had time to take over |
//!
//! | state of the standby | action |
//! |---|---|
//! | no process yet | create one, and propose `Ready` |
//! | it has lost its primary | propose `TakeOver` if the arbitration favors it; pass it on once this node is the owner, and has a lease |
//! | the stream or the process has ended | propose `Drop` |

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::{
    DesiredGuest, GuestControl, ObservedState, Role, Standby, StandbyChange, StandbyCommand,
    Switchover,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, GuestId};
use godwit_proto::peer::StandbyFinding;
use godwit_proto::process::{StandbyPhase, StandbyRequest};

use super::decide::{Look, process_gone};
use super::{Action, Agent, Doing, End, Found, Sending};
use crate::commands;
use crate::ownership::Origin;
use crate::ownership::arbitration::Arbitration;
use crate::ownership::standby::is_switching_over;
use crate::state::truncate_error;

/// How long a takeover or a drop may take after the standby's timeout. That includes an election.
const GRACE: Duration = Duration::from_secs(2);
/// How often they are proposed during that time, in which clients get no replies.
const URGENT_RETRY: Duration = Duration::from_millis(50);

/// The checkpoint streams of this node that have broken, by VM and standby.
#[derive(Clone, Debug, Default)]
pub(super) struct BrokenStreams {
    /// The end of each grace period; `None` once it is over.
    grace: BTreeMap<(GuestId, Epoch), Option<Duration>>,
    arbitrations: BTreeMap<(GuestId, Epoch), Arbitration>,
}

impl BrokenStreams {
    pub(super) fn expire(&mut self, now: Duration, guests: &[DesiredGuest]) {
        let exists = |(id, epoch): &(GuestId, Epoch)| {
            guests
                .iter()
                .any(|guest| guest.id == *id && current(guest, *epoch).is_some())
        };
        self.grace.retain(|key, end| {
            *end = end.filter(|end| now < *end);
            exists(key)
        });
        self.arbitrations.retain(|key, arbitration| {
            arbitration.tick(now);
            exists(key)
        });
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        let queries = self
            .arbitrations
            .values()
            .filter_map(Arbitration::next_query);
        self.grace.values().flatten().copied().chain(queries).min()
    }
}

/// What a node with the processes `found` knows about the primary of `guest` with `epoch`.
#[must_use]
pub fn primary_finding(found: &[Found], guest: GuestId, epoch: Epoch) -> Option<StandbyFinding> {
    let mut alive = found.iter().filter(|process| process.is_alive());
    // The epoch of an adopted process is certain only once it has responded.
    let is_it = |it: &&Found| it.guest == guest && (it.epoch == epoch || it.is_unread);
    let Some(process) = alive.find(is_it) else {
        return Some(StandbyFinding::PrimaryGone);
    };
    match &process.standby.as_ref()?.phase {
        phase if is_switching_over(phase) => Some(StandbyFinding::PrimaryGone),
        StandbyPhase::Ended(_) => Some(StandbyFinding::PrimaryContinues),
        _ => None,
    }
}

impl Agent {
    /// Records a result of [`Action::Arbitrate`] for the standby with `epoch`.
    pub fn record_finding(
        &mut self,
        now: Duration,
        (guest, epoch): (GuestId, Epoch),
        finding: StandbyFinding,
    ) {
        if let Some(arbitration) = self.broken_streams.arbitrations.get_mut(&(guest, epoch)) {
            arbitration.record(now, finding);
        }
    }
}

impl Look<'_> {
    /// Handles a VM whose standby belongs on this node.
    pub(super) fn standby(&mut self, desired: &DesiredGuest, process: Option<&Found>) {
        let Some(standby) = current(desired, desired.epoch) else {
            return;
        };
        let session = Standby::session(desired.id, standby.epoch);
        if self.agent.shutting_down {
            let error = CodedError::new(ErrorCode::NodeNotReady, "its host is shutting down");
            return self.standby_failed(desired, standby, error);
        }
        let Some(process) = process else {
            if self.was_begun(desired) {
                self.standby_failed(desired, standby, process_gone());
            } else if self.begin(desired) {
                self.agent.prepared.insert(session);
                let launch = Box::new(self.launch(desired, Origin::Moved));
                self.actions
                    .push(Action::PrepareStandby(launch, Box::new(standby.clone())));
            }
            return;
        };
        match (
            &process.doing,
            process.standby.as_ref().map(|status| &status.phase),
        ) {
            (_, Some(StandbyPhase::Ended(error))) => {
                self.drop_standby(desired, standby, error.clone());
            }
            (Doing::Ended(End::Stopped | End::Reset), _) => {
                self.standby_failed(desired, standby, process_gone());
            }
            (
                Doing::Ended(End::Failed(error) | End::Interrupted(error) | End::NeverRan(error)),
                _,
            ) => {
                self.standby_failed(desired, standby, error.clone());
            }
            (_, Some(StandbyPhase::Following(token))) if standby.token.is_none() => {
                self.change_standby(desired, standby, StandbyChange::Ready(token.clone()));
            }
            (_, Some(StandbyPhase::WantsTakeover(checkpoint))) => {
                // It may be armed without this node knowing yet.
                if standby.is_armed || self.is_in_grace(desired, standby) {
                    if self.arbitrate(desired, standby, Arbitration::favors_takeover) {
                        self.change_standby(desired, standby, StandbyChange::TakeOver(*checkpoint));
                    }
                } else {
                    let error = CodedError::new(
                        ErrorCode::LinkLost,
                        "it lost the primary before it was armed",
                    );
                    self.standby_failed(desired, standby, error);
                }
            }
            (_, None)
                if standby.token.is_none()
                    && !process.is_unread
                    && !self.agent.prepared.contains(&session) =>
            {
                let error = CodedError::new(
                    ErrorCode::Other,
                    "the daemon restarted while it was preparing it",
                );
                self.standby_failed(desired, standby, error);
            }
            _ => {}
        }
    }

    /// Handles the checkpoint stream of a VM that this node owns. Returns whether the usual rules must wait.
    pub(super) fn defers_for_standby(
        &mut self,
        desired: &DesiredGuest,
        process: Option<&Found>,
    ) -> bool {
        if !matches!(desired.role, Role::Owner | Role::Source(_)) {
            return false;
        }
        if let Some(process) = process.filter(|process| process.is_alive()) {
            self.primary(desired, process);
            return false;
        }
        // This report would remove the standby, and boot the VM.
        let would_boot = process.is_none_or(|process| {
            matches!(
                process.doing,
                Doing::Ended(End::Failed(_) | End::Interrupted(_))
            )
        });
        let standby = desired.controls.standby.as_deref();
        would_boot
            && standby.is_some_and(|standby| standby.is_armed && self.is_in_grace(desired, standby))
    }

    fn primary(&mut self, desired: &DesiredGuest, process: &Found) {
        let Some(status) = &process.standby else {
            return self.protect(desired, process);
        };
        if status.epoch == process.epoch {
            // It is the standby itself, and only a takeover makes its node the owner under that epoch.
            match &status.phase {
                StandbyPhase::Ended(error) => {
                    let error = error.clone().unwrap_or_else(process_gone);
                    let error = truncate_error(error.causing("the standby could not take over"));
                    self.report(desired, Some(process), ObservedState::Failed(error));
                }
                _ if self.has_lasting_proof() => self.request(desired, StandbyRequest::TakeOver),
                _ => {}
            }
        } else if let Some(standby) = current(desired, status.epoch) {
            match &status.phase {
                StandbyPhase::Protected if !standby.is_armed => {
                    self.change_standby(desired, standby, StandbyChange::Arm);
                }
                StandbyPhase::Protected if standby.switchover == Switchover::Requested => {
                    self.request(desired, StandbyRequest::SwitchOver);
                }
                phase @ StandbyPhase::Ended(error) if self.may_drop(desired, standby, phase) => {
                    self.drop_standby(desired, standby, error.clone());
                }
                _ => {}
            }
        } else if status.epoch <= desired.aborted.unwrap_or(desired.epoch) {
            // Without that check, a restarted daemon could act on a desired state from before the assignment (SBY-05).
            self.request(desired, StandbyRequest::Release(status.epoch));
        }
    }

    fn protect(&mut self, desired: &DesiredGuest, process: &Found) {
        let is_free = matches!(process.doing, Doing::Running | Doing::Paused)
            && process.sending.as_ref().is_none_or(Sending::is_over);
        let Some(standby) = desired.controls.standby.as_deref().filter(|_| is_free) else {
            return;
        };
        if standby.is_armed {
            let error = CodedError::new(
                ErrorCode::WrongState,
                "the VM process no longer sends checkpoints",
            );
            self.drop_standby(desired, standby, Some(error));
        } else if standby.token.is_some() {
            self.request(desired, StandbyRequest::Protect(standby.clone()));
        }
    }

    /// Whether a primary whose stream has ended in `phase` should keep the VM.
    fn may_drop(
        &mut self,
        desired: &DesiredGuest,
        standby: &Standby,
        phase: &StandbyPhase,
    ) -> bool {
        if !standby.is_armed || !self.is_in_grace(desired, standby) {
            return true;
        }
        match phase {
            StandbyPhase::Ended(Some(error)) if error.code() == ErrorCode::LinkLost => {
                self.arbitrate(desired, standby, Arbitration::favors_drop)
            }
            phase => !is_switching_over(phase),
        }
    }

    /// Keeps the queries going, and returns whether their findings so far favor this end.
    fn arbitrate(
        &mut self,
        desired: &DesiredGuest,
        standby: &Standby,
        favors: fn(&Arbitration, Duration) -> bool,
    ) -> bool {
        let arbitrations = &mut self.agent.broken_streams.arbitrations;
        let arbitration = arbitrations
            .entry((desired.id, standby.epoch))
            .or_insert_with(|| Arbitration::new(timeout(standby), self.now));
        if arbitration.begin_query(self.now) {
            self.actions
                .push(Action::Arbitrate(desired.id, Box::new(standby.clone())));
        }
        favors(arbitration, self.now)
    }

    /// A standby that has no proof at the end of its rewind fails, and the VM boots. After an outage, the takeover can be
    /// committed before the lease is renewed.
    fn has_lasting_proof(&self) -> bool {
        let configured = Duration::from_millis(self.lease.duration_ms.into());
        let margin = self
            .agent
            .longest_grant
            .map_or(configured, |held| held.min(configured))
            / 4;
        self.proven_until
            .is_some_and(|until| until > self.now + margin)
    }

    /// Whether the grace period lasts, which the first call begins.
    fn is_in_grace(&mut self, desired: &DesiredGuest, standby: &Standby) -> bool {
        let end = self.now + timeout(standby) + GRACE;
        let periods = &mut self.agent.broken_streams.grace;
        let period = periods.entry((desired.id, standby.epoch));
        period.or_insert(Some(end)).is_some()
    }

    fn request(&mut self, desired: &DesiredGuest, request: StandbyRequest) {
        self.actions.push(Action::Standby {
            guest: desired.id,
            epoch: desired.epoch,
            request: Box::new(request),
        });
    }

    fn standby_failed(&mut self, desired: &DesiredGuest, standby: &Standby, error: CodedError) {
        self.drop_standby(desired, standby, Some(error.causing("the standby failed")));
    }

    fn drop_standby(
        &mut self,
        desired: &DesiredGuest,
        standby: &Standby,
        error: Option<CodedError>,
    ) {
        self.change_standby(
            desired,
            standby,
            StandbyChange::Drop(error.map(truncate_error)),
        );
    }

    fn change_standby(&mut self, desired: &DesiredGuest, standby: &Standby, change: StandbyChange) {
        let is_urgent = matches!(change, StandbyChange::Drop(_) | StandbyChange::TakeOver(_))
            && self.is_in_grace(desired, standby);
        let command = StandbyCommand {
            epoch: standby.epoch,
            node: self.agent.node,
            change,
        };
        let command = commands::control(desired.id, GuestControl::Standby(Box::new(command)));
        if !is_urgent {
            self.propose(command);
        } else if self
            .agent
            .proposals
            .begin_until(&command, self.now + URGENT_RETRY)
        {
            self.actions.push(Action::Propose(command));
        }
    }
}

fn timeout(standby: &Standby) -> Duration {
    Duration::from_millis(standby.timeout_ms.into())
}

/// The VM's standby, if it has this epoch.
fn current(desired: &DesiredGuest, epoch: Epoch) -> Option<&Standby> {
    desired
        .controls
        .standby
        .as_deref()
        .filter(|standby| standby.epoch == epoch)
}
