//! `godwit cluster ha`.

use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use godwit_proto::api::{HaStatus, PauseHa, ResumeHa, Settings};
use godwit_proto::cluster::HaPausePhase;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::settings::Unit;

use crate::cli::common::session::{Reach, Session};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the leader may take to notice a silent node, in addition to the node's lease.
const EXTRA_WAIT: Duration = Duration::from_secs(30);

/// Pause and resume high availability (HA), for work on the network
#[derive(Args, Debug)]
pub(crate) struct HaArgs {
    #[command(subcommand)]
    command: HaCommand,
}

#[derive(Debug, Subcommand)]
enum HaCommand {
    /// Show whether HA is paused
    Status {
        #[command(flatten)]
        reach: Reach,
    },
    /// Keep HA VMs running without a quorum, and fail none over
    ///
    /// Returns when every node has confirmed the pause; the network may then be interrupted. Standbys are removed until the
    /// pause ends, and the VMs of a host that fails meanwhile stay down until then.
    Pause {
        #[command(flatten)]
        reach: Reach,
        /// When the pause ends by itself: 10 seconds to 4 hours, in seconds or with an m or h suffix
        #[arg(long = "for", value_name = "DURATION", value_parser = parse_seconds, default_value = "30m")]
        duration: u32,
    },
    /// End the pause early
    Resume {
        #[command(flatten)]
        reach: Reach,
        /// Fail over the VMs of nodes that do not respond. Power those hosts off first, or their VMs may run twice
        #[arg(long)]
        force: bool,
    },
}

impl HaArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        let (HaCommand::Status { reach }
        | HaCommand::Pause { reach, .. }
        | HaCommand::Resume { reach, .. }) = &self.command;
        reach.without_project().run(|session| {
            let status = match self.command {
                HaCommand::Status { .. } => session.fetch(session.client.ha_status())?,
                HaCommand::Pause { duration, .. } => pause(session, duration)?,
                HaCommand::Resume { force, .. } => resume(session, force)?,
            };
            session.done(&status, &describe(&status))
        })
    }
}

fn pause(session: &Session, seconds: u32) -> Result<HaStatus, CodedError> {
    session.change(session.client.pause_ha(&PauseHa { seconds }))?;
    let status = wait(session, |status| {
        phase(status) != Some(HaPausePhase::Starting) || !status.silent.is_empty()
    })?;
    if phase(&status) == Some(HaPausePhase::Active) {
        return Ok(status);
    }
    let text = format!("the HA pause is not in effect: {}", obstacle(&status));
    Err(CodedError::new(ErrorCode::NodeNotReady, text)
        .with_fix("do not interrupt the network; check `godwit cluster status`, then try again or run `godwit cluster ha resume`"))
}

fn resume(session: &Session, force: bool) -> Result<HaStatus, CodedError> {
    session.change(session.client.resume_ha(&ResumeHa { force }))?;
    let status = wait(session, |status| {
        status.pause.is_none()
            || phase(status) == Some(HaPausePhase::Ending) && !status.silent.is_empty()
    })?;
    let Some(pause) = &status.pause else {
        return Ok(status);
    };
    let text = format!("HA has not resumed yet: {}", obstacle(&status));
    Err(CodedError::new(ErrorCode::NodeNotReady, text).with_fix(format!(
        "bring the node back, or wait until {}; if its host is powered off, run `godwit cluster ha resume --force`",
        pause.until
    )))
}

/// Returns the status when it `is_final`, or when every node should have responded.
fn wait(session: &Session, is_final: impl Fn(&HaStatus) -> bool) -> Result<HaStatus, CodedError> {
    let settings: Settings = session.fetch(session.client.settings())?;
    let deadline =
        Instant::now() + Duration::from_millis(settings.lease.duration_ms.into()) + EXTRA_WAIT;
    loop {
        let status = session.poll(&session.client.ha_status())?;
        if is_final(&status) || Instant::now() >= deadline {
            return Ok(status);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn phase(status: &HaStatus) -> Option<HaPausePhase> {
    status.pause.as_ref().map(|pause| pause.phase)
}

fn obstacle(status: &HaStatus) -> String {
    let names: Vec<_> = status
        .silent
        .iter()
        .map(|node| node.name.as_str())
        .collect();
    match (&names[..], &status.pause) {
        ([], None) => "it has already ended".into(),
        ([], Some(_)) => "not every node has confirmed the request".into(),
        _ => format!("no response from {}", names.join(", ")),
    }
}

fn describe(status: &HaStatus) -> String {
    match &status.pause {
        None => "HA is not paused".into(),
        Some(pause) if status.silent.is_empty() => format!("HA is paused: {}", pause.message),
        Some(pause) => format!("HA is paused: {}; {}", pause.message, obstacle(status)),
    }
}

fn parse_seconds(text: &str) -> Result<u32, String> {
    Unit::Seconds.parse(text).map(|seconds| seconds as u32)
}
