//! How commands wait for the work that they begin. The work is the cluster's: it never ends with the command.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::{Document, Subject};
use godwit_proto::api::{JobProgress, OperationRecord};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::interrupt::LastWords;
use godwit_system::size::bytes;

use super::output::Output;
use super::session::Session;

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
        show: impl FnMut(&OperationRecord) -> Result<ControlFlow<()>, CodedError>,
    ) -> Result<Document<OperationRecord>, CodedError> {
        let _words = tell_on_interrupt(self.output, hint);
        let record = self.follower().limit(limit).follow(subject, show);
        self.output.progress("");
        record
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
pub(crate) fn tell_on_interrupt(output: Output, how_to_go_on: impl Into<String>) -> LastWords {
    let text = format!(
        "the operation continues in the background; {}",
        how_to_go_on.into()
    );
    LastWords::new(move || {
        // Also erases the mark for Ctrl-C.
        output.progress("");
        output.say(&text);
    })
}
