//! How commands wait for the work that they begin. The work is the cluster's: it never ends with the command.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::{Document, Subject, is_interruption};
use godwit_proto::api::{JobProgress, OperationRecord};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::interrupt::LastWords;
use godwit_system::size::bytes;

use super::session::Session;

/// Shorter waits are normal, for example for a free worker.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(5);

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Detach {
    /// Wait for the operation to complete (default)
    #[arg(long, conflicts_with = "detach")]
    wait: bool,
    /// Return once the operation has started, without waiting for it to complete
    #[arg(long, visible_alias = "no-wait")]
    detach: bool,
}

impl Detach {
    pub(crate) fn is_detached(self) -> bool {
        self.detach
    }
}

// No doc comment, which would replace the description of a deferred command.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Wait {
    #[command(flatten)]
    detach: Detach,
    /// Stop waiting after this many seconds; the operation continues [default: 120 for starting or stopping a VM, more
    /// with a long grace period]
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
}

impl Wait {
    pub(crate) fn is_detached(self) -> bool {
        self.detach.is_detached()
    }

    pub(crate) fn timeout(self) -> Option<u64> {
        self.timeout
    }

    /// The time that the user gives, or the `usual` one.
    pub(crate) fn limit(self, usual: Duration) -> Duration {
        self.timeout.map_or(usual, Duration::from_secs)
    }
}

impl Session {
    /// Shows an operation's progress until it has ended or `limit` has passed, and returns its last record. After Ctrl-C,
    /// `hint` says how to follow or cancel it.
    pub(crate) fn follow(
        &self,
        subject: Subject<'_>,
        limit: Duration,
        hint: &str,
    ) -> Result<Document<OperationRecord>, CodedError> {
        self.follow_with(subject, limit, hint, |record| {
            let step = record.progress.as_ref().map(describe_step);
            let stage = step.unwrap_or_else(|| record.stage());
            self.output.progress(&format!("{}: {stage}", record.name));
            Ok(ControlFlow::Continue(()))
        })
    }

    /// As [`follow`](Self::follow), for a command that shows more than the record has.
    pub(crate) fn follow_with(
        &self,
        subject: Subject<'_>,
        limit: Duration,
        hint: &str,
        mut show: impl FnMut(&OperationRecord) -> Result<ControlFlow<()>, CodedError>,
    ) -> Result<Document<OperationRecord>, CodedError> {
        let _words = tell_on_interrupt(self, hint);
        let mut reasons = WaitReasons::default();
        let record = self.follower().limit(limit).follow(subject, |record| {
            if let Some(reason) = reasons.lasting(&record.waits_for, Instant::now())
                && self.output.is_for_people()
            {
                self.output.progress("");
                self.say(&format!("waiting: {reason}"));
            }
            show(record)
        });
        self.output.progress("");
        record.map_err(|error| match is_interruption(&error) {
            true => error.with_fix(format!(
                "the outcome of the operation is unknown; once the cluster responds, {hint}"
            )),
            false => error,
        })
    }
}

/// The reason for which an operation waits, and since when.
#[derive(Default)]
struct WaitReasons {
    current: Option<(String, Instant)>,
    is_reported: bool,
}

impl WaitReasons {
    /// The first of `reasons`, once, after it has lasted for [`REPORT_WAIT_AFTER`].
    fn lasting<'a>(&mut self, reasons: &'a [String], now: Instant) -> Option<&'a str> {
        let reason = reasons.first();
        if reason != self.current.as_ref().map(|(current, _)| current) {
            (self.current, self.is_reported) = (reason.map(|new| (new.clone(), now)), false);
        }
        let is_due = !self.is_reported && now - self.current.as_ref()?.1 >= REPORT_WAIT_AFTER;
        self.is_reported |= is_due;
        reason.filter(|_| is_due).map(String::as_str)
    }
}

/// The outcome of an operation. If it is still running, the error has `hint` as its fix.
pub(crate) fn outcome(record: &OperationRecord, hint: &str) -> Result<(), CodedError> {
    record.result().map_err(|error| match record.is_running() {
        true => error.with_fix(format!("the operation continues; {hint}")),
        false => error,
    })
}

/// Fails once the `--timeout` of a command has passed. `what` says how far its operation has come.
pub(crate) fn check_timeout(
    begun: Instant,
    timeout: Option<u64>,
    what: &str,
) -> Result<(), CodedError> {
    match timeout {
        Some(seconds) if begun.elapsed() >= Duration::from_secs(seconds) => {
            let text = format!("{what} after {seconds} s; the operation continues");
            Err(CodedError::new(ErrorCode::TimedOut, text))
        }
        _ => Ok(()),
    }
}

pub(crate) fn describe_step(progress: &JobProgress) -> String {
    let (step, done) = (&progress.step, bytes(progress.done_bytes));
    match progress.total_bytes {
        0 => step.clone(),
        total => format!("{step}, {done} of {}", bytes(total)),
    }
}

/// Has Ctrl-C say how to follow the work and how to cancel it, as long as the result exists.
pub(crate) fn tell_on_interrupt(session: &Session, how_to_go_on: impl Into<String>) -> LastWords {
    let (output, how_to_go_on) = (session.output, how_to_go_on.into());
    let mut text = format!("the operation continues in the background; {how_to_go_on}");
    if !session.remaining_vms.is_empty() {
        let names = session.remaining_vms.join(", ");
        text += &format!("; the command has done nothing for these VMs: {names}");
    }
    LastWords::new(move || {
        // Also erases the mark for Ctrl-C.
        output.progress("");
        output.say(&text);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_for_waiting_is_reported_once_and_only_if_it_lasts() {
        let (start, mut reasons) = (Instant::now(), WaitReasons::default());
        let readings = [
            (0, Some("queued"), false),
            (4, Some("node b is down"), false),
            (8, Some("node b is down"), false),
            (9, Some("node b is down"), true),
            (20, Some("node b is down"), false),
            (30, None, false),
            (31, Some("node b is down"), false),
            (36, Some("node b is down"), true),
        ];
        for (second, reason, is_reported) in readings {
            let waits_for = Vec::from_iter(reason.map(String::from));
            let reported = reasons.lasting(&waits_for, start + Duration::from_secs(second));
            assert_eq!(reported, reason.filter(|_| is_reported), "at {second} s");
        }
    }
}
