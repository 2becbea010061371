//! `godwit vm stop`.

use std::time::Duration;

use clap::Args;
use godwit_client::{EventFilter, StopMode};
use godwit_control_plane::grace;
use godwit_proto::api::{EventName, Guest, Intent, Written};
use godwit_proto::cluster::released_text;
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use super::selection::Selection;
use super::start::in_progress;
use super::watch::{LONGEST, wait_for};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;

/// How long the command waits beyond the grace period, unless `--timeout` is given.
const AFTER_GRACE: Duration = Duration::from_secs(90);

/// Stop VMs and wait until they have stopped
///
/// Presses the VM's power button. If the VM is still running after its grace period, it is forced off.
#[derive(Args, Debug)]
pub(super) struct Stop {
    #[command(flatten)]
    guests: Selection,
    /// Force the VM off immediately, like a power failure, even if it is already being stopped
    #[arg(short, long)]
    force: bool,
    /// Force the VM off if it has not shut down after this time [default: its --stop-grace, or 30]
    #[arg(long, value_name = "SECONDS", value_parser = parse_grace, conflicts_with = "force")]
    grace: Option<Duration>,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    wait: Wait,
}

impl Stop {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let already = |_: &Session, guest: &Guest| {
            (guest.intent == Intent::Stopped && guest.node.is_none())
                .then(|| "is already stopped".to_owned())
        };
        let verb = if self.force { "Force off" } else { "Stop" };
        let selected = self.guests.select(session)?.confirm(self.confirm, verb)?;
        selected.run_unless(session, Purpose::End, already, |session, guest| {
            self.stop(session, guest)
        })
    }

    fn stop(&self, session: &mut Session, guest: &str) -> Result<(), CodedError> {
        let mode = match self.force {
            true => StopMode::Force,
            false => StopMode::Graceful(self.grace),
        };
        let stopping: Written<Value> =
            match session.client.stop_guest(guest, mode).parse_as().wait() {
                Err(error)
                    if error.is_rejected_with(ErrorCode::WrongState) && self.guests.is_group() =>
                {
                    in_progress(session, guest, |guest| guest.intent == Intent::Stopped)
                        .ok_or(error)?
                }
                result => result?,
            };
        let has_stopped = |guest: &Guest| guest.node.is_none();
        let mut guest = session.object::<Guest>(&stopping)?;
        if !self.wait.is_detached() {
            let grace = self.grace.unwrap_or_else(|| grace_of(&guest));
            let hint = format!(
                "its power button was pressed; it will be forced off if it is still running \
                 after {} s, or immediately with --force",
                grace.as_secs()
            );
            let hint = (!self.force).then_some(hint.as_str());
            let timeout = self.wait.limit(LONGEST.max(grace + AFTER_GRACE));
            guest = wait_for(session, &stopping.id, timeout, hint, has_stopped)?;
            if let Some(grace) = forced_after(session, &guest, stopping.revision) {
                let (name, seconds) = (&guest.name, grace.as_secs());
                session.output.warn(&format!(
                    "VM {name} did not shut down within {seconds} s and was forced off; allow more time with \
                     --grace, or with `godwit vm set {name} --stop-grace SECONDS`"
                ));
            }
        }
        let line = match has_stopped(&guest) {
            true => format!("VM {} has stopped", guest.name),
            false => format!("VM {} is being stopped", guest.name),
        };
        session.done(&guest, &line)
    }
}

/// The grace period after which the VM was forced off, if it was. `revision` is that of the stop request.
fn forced_after(session: &mut Session, guest: &Guest, revision: u64) -> Option<Duration> {
    if let Some(stop) = guest.stop {
        return stop.forced_after_seconds.map(Duration::from_secs);
    }
    // The node has just shown the VM as stopped, so its replica has the event.
    let filter = EventFilter {
        object: Some(&guest.id),
        from: Some(revision),
        limit: None,
    };
    let events = session.client.events(filter).stale(true).wait().ok()?;
    let mut events = events.items.iter();
    let stopped = events.find(|event| event.event == EventName::Stopped)?;
    released_text::forced_in(&stopped.actor)?.after()
}

/// The grace period of a VM.
pub(in super::super) fn grace_of(guest: &Guest) -> Duration {
    grace::of_vm(&released_text::preferences(guest))
}

/// Parses an option with a grace period.
pub(in super::super) fn parse_grace(seconds: &str) -> Result<Duration, String> {
    grace::parse(seconds).map_err(|_| format!("use 0 to {} seconds", grace::MAX_SECONDS))
}

/// The label that sets a VM's grace period.
pub(super) fn grace_label(grace: Duration) -> (String, String) {
    (grace::LABEL.into(), grace.as_secs().to_string())
}
