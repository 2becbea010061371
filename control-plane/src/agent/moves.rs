//! The source and the target of a migration.
//!
//! | state of the source | action |
//! |---|---|
//! | the target is ready | start to send |
//! | the process asks to switch | have the window opened; permit the switch once the target knows of it |
//! | the process kept the guest | report `SourceKept` |
//! | the process gave the guest up and lost contact to it, or has ended with the window open | report `SourceGone` |
//! | the process gave an HA VM up, and the target node is lost | report `SourceGone` |
//!
//! | state of the target | action |
//! |---|---|
//! | no process yet | create one and report how to reach it |
//! | the process runs the guest | complete the migration |
//! | the process never ran the guest and never will | report `TargetNeverRan`, or `NotOpened` if the window is closed |
//! | the process awaits the handover of an HA VM, and the source node is lost | destroy the process |
//! | the process is gone or has failed | report `TargetGone`, or `NotOpened` if the window is closed |

use godwit_proto::cluster::{
    AbortCause, Command, DesiredGuest, DiskOwner, MigrationCommand, Move, RunIntent, Window,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId};

use super::decide::{Look, gone, process_gone};
use super::{Action, Doing, End, Found, Sending, Stage};
use crate::commands;
use crate::ownership::Origin;
use crate::state::truncate_error;

impl Look<'_> {
    pub(super) fn source(&mut self, desired: &DesiredGuest, moving: &Move, process: &Found) {
        let stage = process
            .sending
            .as_ref()
            .filter(|sending| sending.migration == moving.migration)
            .map(|sending| &sending.stage);
        match stage {
            Some(Stage::Relinquished {
                lost: Some(error), ..
            }) => {
                self.end_open(moving, AbortCause::SourceGone, error.clone());
                return;
            }
            // The source process died before the target had all memory.
            Some(Stage::Relinquished { serving: true, .. })
                if matches!(process.doing, Doing::Ended(_)) =>
            {
                self.end_open(moving, AbortCause::SourceGone, process_gone());
                return;
            }
            Some(Stage::Relinquished { lost: None, .. }) => {
                if let Some(error) = self.peer_loss(moving) {
                    self.abort(moving, AbortCause::SourceGone, error);
                }
                return;
            }
            Some(Stage::Kept(error)) => {
                self.abort(moving, AbortCause::SourceKept, error.clone());
                return;
            }
            None if process.is_relinquished() => {
                // The guest went to an earlier target, so the copy here is outdated.
                self.end_open(moving, AbortCause::SourceGone, process_gone());
                return;
            }
            Some(Stage::Copying | Stage::WantsWindow | Stage::MaySwitch) | None => {}
        }
        if let Doing::Ended(_) = process.doing {
            // The process may have handed the VM over before it ended, so only the target knows which copy is current.
            let cause = match moving.window {
                Window::Open => AbortCause::SourceGone,
                Window::Closed => AbortCause::NotOpened,
            };
            let error = CodedError::new(ErrorCode::WrongState, "the VM exited");
            self.abort(moving, cause, error);
            return;
        }
        if desired.intent == RunIntent::Stopped {
            match stage {
                Some(_) => self.cancel(desired.id, moving.migration),
                // A restarted daemon has not heard yet whether the process has handed the VM over.
                None if process.doing == Doing::Starting => {}
                None => {
                    let error = CodedError::new(ErrorCode::Cancelled, "the VM is being stopped");
                    self.abort(moving, AbortCause::SourceKept, error);
                }
            }
            return;
        }
        self.settle(desired, process);
        self.cancel_other(desired, process, Some(moving));
        match stage {
            None => self.begin_send(desired, moving, process),
            Some(Stage::WantsWindow) => self.open(desired, moving),
            _ => {}
        }
    }

    fn begin_send(&mut self, desired: &DesiredGuest, moving: &Move, process: &Found) {
        // The dirty log has one consumer, so a standby is released first.
        let is_free =
            process.standby.is_none() && process.sending.as_ref().is_none_or(Sending::is_over);
        let lives = matches!(process.doing, Doing::Running | Doing::Paused);
        if let Some(token) = &moving.token
            && is_free
            && lives
        {
            self.actions.push(Action::BeginSend {
                migration: moving.migration,
                guest: desired.id,
                epoch: desired.epoch,
                successor: moving.peer_epoch,
                token: token.clone(),
            });
        }
    }

    /// Opens the window while the guest runs, and permits the switch once the target knows of the
    /// window (CLU-20).
    fn open(&mut self, desired: &DesiredGuest, moving: &Move) {
        let (migration, guest) = (moving.migration, desired.id);
        match moving.window {
            Window::Closed => self.propose(commands::open_window(migration)),
            Window::Open if self.agent.informed.contains(&migration) => {
                self.actions.push(Action::AllowSwitch { migration, guest });
            }
            Window::Open => {}
        }
    }

    /// Cancels a migration other than the wanted one.
    pub(super) fn cancel_other(
        &mut self,
        desired: &DesiredGuest,
        process: &Found,
        wanted: Option<&Move>,
    ) {
        let wanted = wanted.map(|moving| moving.migration);
        let other = process.sending.as_ref();
        if let Some(sending) = other
            && Some(sending.migration) != wanted
            && !sending.is_over()
        {
            self.cancel(desired.id, sending.migration);
        }
    }

    pub(super) fn cancel(&mut self, guest: GuestId, migration: MigrationId) {
        self.actions.push(Action::CancelSend { migration, guest });
    }

    pub(super) fn source_missing(&mut self, desired: &DesiredGuest, moving: &Move) {
        // If no process was ever created for this epoch, pledge first that none will be.
        if !self.was_begun(desired) && !self.spend(desired) {
            return;
        }
        match moving.window {
            Window::Closed => self.report(desired, None, gone()),
            Window::Open => self.abort(moving, AbortCause::SourceGone, process_gone()),
        }
    }

    pub(super) fn target(&mut self, desired: &DesiredGuest, moving: &Move, process: &Found) {
        match &process.doing {
            // Only the earlier daemon knew how to reach the process.
            Doing::Receiving { token: None, .. }
                if moving.token.is_none()
                    && moving.window == Window::Closed
                    && !self.agent.prepared.contains(&moving.migration) =>
            {
                let error = CodedError::new(
                    ErrorCode::Other,
                    "the daemon restarted while it was preparing the migration",
                );
                self.abort(moving, AbortCause::NotOpened, at_target(error));
            }
            // A handover message may still arrive, so this is reported only once the process is gone.
            Doing::Receiving { .. } if self.peer_loss(moving).is_some() => {
                self.destroy(desired.id, desired.epoch);
            }
            Doing::Receiving { token, .. } => {
                if let (Some(token), None, Window::Closed) = (token, &moving.token, moving.window) {
                    let ready = MigrationCommand::TargetReady {
                        migration: moving.migration,
                        token: token.clone(),
                    };
                    self.propose(Command::Migration(ready));
                }
            }
            // The window is closed, so the guest cannot have run here.
            Doing::Ended(end) if moving.window == Window::Closed => {
                let error = match end {
                    End::NeverRan(error) => error.clone(),
                    End::Failed(error) | End::Interrupted(error) => at_target(error.clone()),
                    End::Stopped | End::Reset => at_target(process_gone()),
                };
                self.abort(moving, AbortCause::NotOpened, error);
            }
            Doing::Ended(End::NeverRan(error)) => {
                if self.spend(desired) {
                    self.abort(moving, AbortCause::TargetNeverRan, error.clone());
                }
            }
            // The process died at an unknown time. If that was before the handover, the source has
            // the guest; if after it, the guest is lost.
            Doing::Ended(End::Failed(error)) => {
                self.abort(moving, AbortCause::TargetGone, at_target(error.clone()));
            }
            // The guest was handed over. If it has stopped since, that is reported once this node
            // owns it.
            Doing::Running
            | Doing::Paused
            | Doing::Ended(End::Stopped | End::Reset | End::Interrupted(_)) => {
                if moving.window == Window::Open {
                    let complete = MigrationCommand::Complete {
                        migration: moving.migration,
                        epoch: desired.epoch,
                        receipt: process.receipt.clone(),
                    };
                    self.propose(Command::Migration(complete));
                }
            }
            Doing::Starting => {}
        }
    }

    pub(super) fn target_missing(&mut self, desired: &DesiredGuest, moving: &Move) {
        let gone = self
            .peer_loss(moving)
            .unwrap_or_else(|| at_target(process_gone()));
        match (self.was_begun(desired), moving.window) {
            (true, Window::Closed) => self.abort(moving, AbortCause::NotOpened, gone),
            // The process may have run the guest before it died.
            (true, Window::Open) => self.abort(moving, AbortCause::TargetGone, gone),
            (false, Window::Closed) => {
                if self.begin(desired) {
                    self.agent.prepared.insert(moving.migration);
                    let launch = self.launch(desired, Origin::Moved);
                    self.actions.push(Action::PrepareReceive {
                        migration: moving.migration,
                        source: DiskOwner {
                            node: moving.peer,
                            epoch: moving.peer_epoch,
                        },
                        launch: Box::new(launch),
                    });
                }
            }
            (false, Window::Open) => {
                if self.spend(desired) {
                    self.abort(moving, AbortCause::TargetNeverRan, gone);
                }
            }
        }
    }

    /// The error with which to drop out of an open handover, so that its VM can fail over.
    fn peer_loss(&self, moving: &Move) -> Option<CodedError> {
        let error = self.agent.peers.lost.get(&moving.migration);
        error.filter(|_| moving.window == Window::Open).cloned()
    }

    /// Aborts a migration for a reason that only applies while the window is open.
    fn end_open(&mut self, moving: &Move, cause: AbortCause, error: CodedError) {
        if moving.window == Window::Open {
            self.abort(moving, cause, error);
        }
    }

    pub(super) fn abort(&mut self, moving: &Move, cause: AbortCause, error: CodedError) {
        let error = truncate_error(error);
        self.propose(commands::abort(moving.migration, cause, error));
    }
}

impl Sending {
    /// Whether this migration has ended for the source process.
    pub(super) fn is_over(&self) -> bool {
        matches!(self.stage, Stage::Kept(_) | Stage::Relinquished { .. })
    }
}

/// Source and target each have a process of the guest, so an error has to say which one failed.
fn at_target(error: CodedError) -> CodedError {
    error.causing("the migration failed on the target node")
}
