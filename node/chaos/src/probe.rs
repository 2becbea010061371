//! Runs the user's health check again and again during a run.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::journal::{Check, Journal};

const INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(10);

/// The thread that runs the probe.
pub(crate) struct Probe {
    stop: Sender<()>,
    thread: JoinHandle<u64>,
}

impl Probe {
    /// Starts probing. Fails if the probe does not succeed before the first fault.
    pub(crate) fn start(command: &str, journal: Arc<Journal>) -> Result<Self, CodedError> {
        run(command).map_err(|why| {
            CodedError::new(
                ErrorCode::Usage,
                format!("{why} (before any fault was injected)"),
            )
            .with_fix("check the service and the --probe command")
        })?;
        let ((stop, stopped), command) = (mpsc::channel(), command.to_owned());
        let thread = thread::spawn(move || {
            let mut count = 1;
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                count += 1;
                if let Err(why) = run(&command) {
                    journal.violation(Check::Probe, why);
                }
            }
            count
        });
        Ok(Self { stop, thread })
    }

    /// Stops, and returns how often the probe ran.
    pub(crate) fn finish(self) -> u64 {
        drop(self.stop);
        self.thread.join().unwrap_or_default()
    }
}

fn run(command: &str) -> Result<(), String> {
    let failed = |why: &dyn std::fmt::Display| format!("the probe `{command}` failed: {why}");
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).process_group(0);
    let child = shell.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
    let mut child = child.map_err(|error| failed(&error))?;
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        match child.try_wait().map_err(|error| failed(&error))? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(failed(&status)),
            None => thread::sleep(Duration::from_millis(10)),
        }
    }
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    let _ = child.wait();
    Err(failed(&format!("timed out after {} s", TIMEOUT.as_secs())))
}
