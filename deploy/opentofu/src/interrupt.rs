//! Ends the calls in progress when OpenTofu is interrupted.

use std::sync::OnceLock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use crate::failure::Failure;

/// How long a call may continue after an interruption. Most finish, so that their result reaches the state.
const GRACE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

static STOPPED: OnceLock<Instant> = OnceLock::new();

pub(crate) fn stop() {
    STOPPED.get_or_init(Instant::now);
}

/// Fails once the grace period is over.
pub(crate) fn check() -> Result<(), Failure> {
    check_after(GRACE)
}

fn check_after(grace: Duration) -> Result<(), Failure> {
    if STOPPED.get().is_some_and(|at| at.elapsed() > grace) {
        let fix = "apply again. The cluster may finish what it has begun; import an object that it has created";
        return Err(Failure::new("interrupted", fix));
    }
    Ok(())
}

/// Blocking requests cannot be canceled, so `work` gets a thread that can be abandoned.
pub(crate) fn run<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (sender, result) = mpsc::channel();
    thread::spawn(move || drop(sender.send(work())));
    loop {
        match result.recv_timeout(POLL_INTERVAL) {
            Ok(result) => return result,
            // A little later than the work itself, which may have a process to kill.
            Err(RecvTimeoutError::Timeout) => check_after(GRACE + Duration::from_secs(1))?,
            Err(RecvTimeoutError::Disconnected) => {
                return Err(Failure::new(
                    "the provider has crashed",
                    "report this as a bug",
                ));
            }
        }
    }
}
