//! How commands wait for the work that they begin. The work is the cluster's: it never ends with the command.

use std::io::Write;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::interrupt::LastWords;

use super::output::Output;

/// Whether to wait for the work.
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

/// Whether to wait for the work, and for how long.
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

    /// Fails when the work takes longer than the user waits. `how_far` says how far it is.
    ///
    /// # Errors
    /// The time since `begun` is up.
    pub(crate) fn check(
        self,
        begun: Instant,
        how_far: impl FnOnce() -> String,
    ) -> Result<(), CodedError> {
        match self.timeout {
            Some(seconds) if begun.elapsed() >= Duration::from_secs(seconds) => {
                let text = format!("{} after {seconds} s; the operation continues", how_far());
                Err(CodedError::new(ErrorCode::TimedOut, text))
            }
            _ => Ok(()),
        }
    }
}

/// Has Ctrl-C say how to follow the work and how to cancel it, as long as the result exists.
pub(crate) fn tell_on_interrupt(output: Output, how_to_go_on: impl Into<String>) -> LastWords {
    let text = format!(
        "the operation continues in the background; {}",
        how_to_go_on.into()
    );
    LastWords::new(move || {
        if output.shows_progress() {
            // Behind the mark for Ctrl-C, and in place of a line that shows progress.
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
        output.say(&text);
    })
}
