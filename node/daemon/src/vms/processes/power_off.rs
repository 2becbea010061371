//! Shuts down all VMs of a host. This talks to their processes directly, so it needs neither a quorum nor the daemon.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use godwit_control_plane::ownership::standby::is_switching_over;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_proto::process::{
    ExitReason, Leaving, MandateState, StandbyPhase, StandbyRequest, StandbyStatus,
};

use super::{ProcessKey, end};
use crate::config::DataDir;
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_guest::guest_process::spawn::GuestProcess;
use godwit_guest::guest_process::stuck_exit::has_only_stuck_calls;

/// The time between two presses of the power button. A guest that is still booting misses the first.
const PRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks of an outgoing migration, or of a standby.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the cluster may take to decide between a takeover and the removal of a standby. Without a quorum it does neither.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a post-copy migration may take to send its remaining memory.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a process may take to exit after its guest.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Processes that do not respond for this long are left to the host's final SIGKILL.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How a VM has left this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Its standby has taken over.
    SwitchedOver,
    /// It shut down within its grace period.
    ShutDown,
    /// It was forced off after this grace period.
    Forced(Duration),
    /// It was forced off because it could not react: it was paused, as its node had no lease.
    Suspended,
    /// Its process could not be controlled, and may still run.
    Failed(CodedError),
}

enum Message {
    /// A process has responded.
    Progress,
    /// A VM is about to be shut down, with this grace period.
    ShuttingDown(GuestId, Duration),
    /// There is no outcome if the process had no VM any more.
    Finished(ProcessKey, Option<Outcome>),
}

/// Presses the power button of all VMs of the node in `data` concurrently, and forces each off after its `grace` period.
/// The daemon reports these VMs as interrupted, so the cluster starts them again. A VM with a standby switches over instead,
/// if it can. Calls `announce` as each grace period begins, and `report` as each VM has left.
///
/// # Errors
/// The node's VMs cannot be listed, or a thread cannot be started.
pub fn shut_down_vms(
    data: &DataDir,
    grace: impl Fn(GuestId) -> Duration,
    announce: impl Fn(GuestId, Duration),
    mut report: impl FnMut(GuestId, Outcome),
) -> io::Result<()> {
    let mut seen = BTreeSet::new();
    // A further pass finds processes that the daemon was creating during the one before.
    loop {
        let (sender, messages) = mpsc::channel();
        let mut pending = BTreeSet::new();
        let entries = match fs::read_dir(data.guests()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for dir in entries.flatten().map(|entry| entry.path()) {
            let Some(vm) = ProcessKey::parse(&dir).filter(|vm| !seen.contains(vm)) else {
                continue;
            };
            if !dir.join("guest.sock").exists() {
                continue;
            }
            let (sender, grace) = (sender.clone(), grace(vm.0));
            thread::Builder::new().spawn(move || {
                let progress = || drop(sender.send(Message::Progress));
                let announce = || drop(sender.send(Message::ShuttingDown(vm.0, grace)));
                let outcome = shut_down(&dir, grace, progress, announce);
                let _ = sender.send(Message::Finished(vm, outcome));
            })?;
            seen.insert(vm);
            pending.insert(vm);
        }
        if pending.is_empty() {
            return Ok(());
        }
        drop(sender);
        while let Ok(message) = messages.recv_timeout(RESPONSE_TIMEOUT) {
            match message {
                Message::Progress => {}
                Message::ShuttingDown(vm, grace) => announce(vm, grace),
                Message::Finished(vm, outcome) => {
                    pending.remove(&vm);
                    if let Some(outcome) = outcome {
                        report(vm.0, outcome);
                    }
                }
            }
        }
        for vm in pending {
            let error = CodedError::new(ErrorCode::TimedOut, "its process is not responding");
            report(vm.0, Outcome::Failed(error));
        }
    }
}

/// Shuts down the VM of the process in `dir`, if there is one.
fn shut_down(
    dir: &Path,
    grace: Duration,
    progress: impl Fn(),
    announce: impl FnOnce(),
) -> Option<Outcome> {
    let mut process = match GuestProcess::adopt(&dir.join("guest.sock")) {
        Ok(process) => process,
        Err(error) if end::is_absent(&error) => return None,
        Err(error) => return Some(Outcome::Failed(error.coded())),
    };
    let mut has_exited = |timeout| {
        process.wait(timeout).is_ok_and(|exit| exit.is_some())
            || has_only_stuck_calls(process.pid())
    };
    if switch_over(dir, &mut has_exited) {
        return Some(Outcome::SwitchedOver);
    }
    let connected = Client::connect(&dir.join("guest.sock")).and_then(|mut client| {
        if remains_standby(&mut client)? {
            client.stop()?;
            return Ok(None);
        }
        Ok(stays_here(&mut client, &progress)?.then_some(client))
    });
    let mut client = match connected {
        Ok(client) => client?,
        Err(error) => return (!has_exited(EXIT_TIMEOUT)).then(|| Outcome::Failed(error.coded())),
    };
    if let Err(error) = end::note_host_shutdown(dir) {
        // A clean shutdown matters more than the restart.
        tracing::warn!(%error, dir = %dir.display(), "cannot record that a VM is being shut down with its host; it \
         may need `godwit vm start` after the host boots");
    }
    announce();
    let deadline = Instant::now() + grace;
    let forced = loop {
        progress();
        match client.press_power_button() {
            // The process may not have built its guest yet.
            Ok(()) | Err(ClientError::Refused(_)) => {}
            Err(error) => break Err(error),
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if has_exited(left.min(PRESS_INTERVAL)) {
            return Some(Outcome::ShutDown);
        }
        if Instant::now() >= deadline {
            let outcome = match client.standing() {
                Ok(status) if status.state == MandateState::Suspended => Outcome::Suspended,
                _ => Outcome::Forced(grace),
            };
            let reason = client.stop();
            break reason.map(|reason| (reason == ExitReason::Stopped).then_some(outcome));
        }
    };
    Some(match (forced, has_exited(EXIT_TIMEOUT)) {
        (Ok(Some(outcome)), _) => outcome,
        (Ok(None), _) | (Err(_), true) => Outcome::ShutDown,
        (Err(error), false) => Outcome::Failed(error.coded()),
    })
}

/// Asks the standby of the VM in `dir` to take over. Returns whether it has, after which the daemon destroys the process.
fn switch_over(dir: &Path, mut has_exited: impl FnMut(Duration) -> bool) -> bool {
    let Ok(mut client) = Client::connect(&dir.join("guest.sock")) else {
        return false;
    };
    let standby = client.standing().map(|status| status.standby);
    if !matches!(standby, Ok(Some(status)) if status.phase == StandbyPhase::Protected) {
        return false;
    }
    let give_up = |reason: &str| {
        let vm = ProcessKey::parse(dir).map(|key| key.0.to_string());
        tracing::warn!(vm, "the VM cannot switch over to its standby: {reason}");
        false
    };
    if let Err(error) = client.standby(StandbyRequest::SwitchOver) {
        return give_up(&error.to_string());
    }
    let deadline = Instant::now() + TAKEOVER_TIMEOUT;
    while !has_exited(POLL_INTERVAL) {
        let is_pending = |status: &StandbyStatus| is_switching_over(&status.phase);
        let is_released = client
            .standing()
            .is_ok_and(|status| !status.standby.as_ref().is_some_and(is_pending));
        if has_exited(Duration::ZERO) {
            break;
        }
        if is_released {
            return give_up("the cluster has removed the standby; see `godwit event list`");
        }
        if Instant::now() >= deadline {
            return give_up("no takeover was committed in time; the cluster may have no quorum");
        }
    }
    true
}

/// Whether the process is a standby that does not take over. It has no guest that could react to the power button.
fn remains_standby(client: &mut Client) -> Result<bool, ClientError> {
    let deadline = Instant::now() + TAKEOVER_TIMEOUT;
    loop {
        let status = client.standing()?;
        let own = status.mandate.map(|mandate| mandate.epoch);
        match status.standby.filter(|standby| Some(standby.epoch) == own) {
            None => return Ok(false),
            // Its takeover may be committed already.
            Some(StandbyStatus {
                phase: StandbyPhase::WantsTakeover(_),
                ..
            }) if Instant::now() < deadline => {
                thread::sleep(POLL_INTERVAL);
            }
            Some(_) => return Ok(true),
        }
    }
}

/// Cancels an outgoing migration, or waits for it if the VM was already handed over. Returns whether the process still has
/// its VM.
fn stays_here(client: &mut Client, progress: impl Fn()) -> Result<bool, ClientError> {
    let deadline = Instant::now() + MIGRATION_TIMEOUT;
    loop {
        progress();
        let status = client.standing()?;
        let stage = status.departure.map(|departure| departure.stage);
        let is_migrating = !matches!(stage, None | Some(Leaving::Ended { .. }));
        match status.state {
            MandateState::Ended(_) => return Ok(false),
            _ if is_migrating && Instant::now() < deadline => client.cancel_migration()?,
            state => return Ok(state != MandateState::Over),
        }
        thread::sleep(POLL_INTERVAL);
    }
}
