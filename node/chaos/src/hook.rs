//! Runs the user's command at the points of a run where the workload rests.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::faults::FaultyLab;
use crate::journal::{Check, Journal};
use crate::workload::Target;

const POLL: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_mins(10);

/// The command of `--hook`, if there is one.
#[derive(Debug, Default)]
pub(crate) struct Hook {
    pub(crate) command: Option<String>,
    /// Tells the API's clients to leave the cluster unchanged.
    pub(crate) is_running: Arc<AtomicBool>,
    pub(crate) runs: u64,
}

impl Hook {
    /// Faults keep flapping and expiring while the command runs.
    pub(crate) fn run(
        &mut self,
        target: &mut FaultyLab,
        journal: &Journal,
        point: &str,
    ) -> Result<(), CodedError> {
        let Some(line) = self.command.as_ref().filter(|_| !journal.has_violations()) else {
            return Ok(());
        };
        let mut shell = Command::new("sh");
        shell.args(["-c", line]).env("GODWIT_CHAOS_POINT", point);
        // A `godwit` in the command must reach the lab, and never the user's real cluster.
        for (name, value) in target.lab.operator_command(0).get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        // Standard output has the report.
        shell.stdin(Stdio::null()).stdout(std::io::stderr());
        let failed =
            |error| CodedError::new(ErrorCode::Other, format!("cannot run --hook: {error}"));
        let (start, deadline) = (journal.seconds(), Instant::now() + TIMEOUT);
        let mut child = shell.process_group(0).spawn().map_err(failed)?;
        self.is_running.store(true, Ordering::Relaxed);
        let mut slept = Ok(());
        while slept.is_ok() && Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
            slept = target.sleep(POLL);
        }
        self.is_running.store(false, Ordering::Relaxed);
        let status = child.try_wait().map_err(failed)?;
        if status.is_none() {
            let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            let _ = child.wait();
        }
        slept?;
        self.runs += 1;
        let why = match status {
            Some(status) if status.success() => {
                journal.checked(start, &format!("hook {point}"), "");
                return Ok(());
            }
            Some(status) => status.to_string(),
            None => format!("timed out after {} s", TIMEOUT.as_secs()),
        };
        journal.violation(Check::Hook, format!("the hook failed at `{point}`: {why}"));
        Ok(())
    }
}
