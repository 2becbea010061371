//! `godwit vm wait`.

use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use godwit_proto::api::{Guest, GuestState, Intent};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::json;

use super::outcome;
use super::selection::Selection;
use super::status::state;
use super::watch::{self, LONGEST};
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;

/// Wait until VMs reach a state
#[derive(Args, Debug)]
pub(super) struct WaitFor {
    #[command(flatten)]
    guests: Selection,
    /// State to wait for
    #[arg(long = "for", value_enum, value_name = "STATE", default_value_t = Goal::Running)]
    goal: Goal,
    /// Fail after this many seconds, for all VMs together
    #[arg(long, value_name = "SECONDS", default_value_t = LONGEST.as_secs())]
    timeout: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Goal {
    /// The VM runs, and is not about to stop, reboot or pause; its OS may still be booting
    Running,
    /// The VM has stopped, and is not about to restart
    Stopped,
    /// The VM's vCPUs are stopped
    Paused,
    /// The VM has no pending change; fails if the change has failed
    Applied,
    /// The VM does not exist
    Deleted,
}

impl WaitFor {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let began = Instant::now();
        // A prefix must not find another VM once this one is gone.
        let waited = self
            .guests
            .each_even_if_missing(session, Purpose::End, |session, guest| {
                self.wait(session, guest, began)
            });
        match waited {
            // No VM has the labels.
            Err(error) if self.goal == Goal::Deleted && error.code() == ErrorCode::NotFound => {
                Ok(())
            }
            waited => waited,
        }
    }

    fn wait(&self, session: &Session, name: &str, began: Instant) -> Result<(), CodedError> {
        let (goal, limit) = (self.goal, Duration::from_secs(self.timeout));
        let has_failed = |guest: &Guest| goal == Goal::Applied && outcome::check(guest).is_err();
        let found = watch::until::<Guest>(
            session,
            name,
            limit.saturating_sub(began.elapsed()),
            |found| found.is_none_or(|guest| goal.is_reached_by(guest) || has_failed(guest)),
        )?;
        match found {
            Some(guest) if goal.is_reached_by(&guest) => {
                session.done(&guest, &format!("VM {} is {}", guest.name, state(&guest)))
            }
            Some(guest) if has_failed(&guest) => outcome::check(&guest),
            Some(guest) => Err(watch::timed_out(&guest, limit)
                .with_fix("see `godwit vm show`, or allow more time with --timeout")),
            None if goal == Goal::Deleted => session.done(
                &json!({"guest": name, "deleted": true}),
                &format!("VM {name} does not exist"),
            ),
            None => Err(CodedError::new(
                ErrorCode::NotFound,
                format!("VM {name:?} not found"),
            )),
        }
    }
}

impl Goal {
    fn is_reached_by(self, guest: &Guest) -> bool {
        match self {
            Self::Running => {
                (guest.state, guest.intent) == (GuestState::Running, Intent::Running)
                    && !guest.rebooting
                    && !guest.pause_requested
            }
            Self::Stopped => guest.intent == Intent::Stopped && guest.node.is_none(),
            Self::Paused => guest.state == GuestState::Paused,
            Self::Applied => guest.pending.is_none(),
            Self::Deleted => false,
        }
    }
}
