//! The steps that pause and resume HA, with the commands that an operator uses.

use std::io::Read;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::faults::FaultyLab;
use crate::workload::{Failure, Target, require};

const POLL: Duration = Duration::from_millis(50);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns when the pause is in effect.
pub(crate) fn pause(target: &mut FaultyLab, time: Duration) -> Result<String, Failure> {
    let until = Instant::now() + time;
    run(target, &["pause", "--for", &format!("{}s", time.as_secs())])?;
    target.claims.set_ha_pause(Some(until));
    Ok(String::new())
}

pub(crate) fn resume(target: &mut FaultyLab, is_forced: bool) -> Result<String, Failure> {
    let words: &[&str] = match is_forced {
        true => &["resume", "--force"],
        false => &["resume"],
    };
    run(target, words)?;
    target.claims.set_ha_pause(None);
    Ok(String::new())
}

/// Faults keep flapping and expiring while the command runs.
fn run(target: &mut FaultyLab, words: &[&str]) -> Result<(), Failure> {
    let failed = |error| Failure::Step(format!("cannot run `godwit cluster ha`: {error}"));
    let mut command = target.lab.operator_command(target.healthy_node());
    command.args(["cluster", "ha"]).args(words);
    let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let (mut child, deadline) = (child.map_err(failed)?, Instant::now() + COMMAND_TIMEOUT);
    let mut slept = Ok(());
    while slept.is_ok() && Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
        slept = target.sleep(POLL);
    }
    let status = child.kill().and_then(|()| child.wait()).map_err(failed)?;
    slept?;
    let mut said = String::new();
    if let Some(mut pipe) = child.stderr.take() {
        pipe.read_to_string(&mut said).map_err(failed)?;
    }
    require(status.success(), || {
        let error = said.lines().find(|line| line.starts_with("error"));
        error.map_or_else(|| format!("the command ended with {status}"), Into::into)
    })
}
