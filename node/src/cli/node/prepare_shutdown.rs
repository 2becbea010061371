//! `godwit node prepare-shutdown`: migrates or shuts down this host's VMs before the host goes down.

mod evacuate;
mod keep_quorum;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use godwit_client::{Client, EventFilter};
use godwit_proto::api::{ClusterStatus, EventName, Failover, Guest, Intent};
use godwit_proto::cluster::released_text;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use serde_json::json;
use tracing::level_filters::LevelFilter;

use godwit_daemon::config::{DataDir, NodeConfig};
use godwit_daemon::vms::host_shutdown::{Outcome, Settings, Shutdown, Step, shut_down_vms};

use crate::cli::common::args::DATA_DIR;
use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::usage;
use crate::cli::common::output::{Output, log_to};
use crate::cli::common::session::{LOOK_EVERY, Session};
use crate::cli::vm::{grace_of, parse_grace};

/// The grace period of a VM whose own is unknown because the daemon does not run. It is long, as it may replace a long one.
const UNKNOWN_GRACE: Duration = Duration::from_secs(300);
/// How long the daemon may take to respond. One that hangs must not use up the time that the VMs have.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long requests are retried during an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the daemon gets to release VMs with failover. Otherwise they wait for the node's lease to expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Migrate or shut down this host's VMs before the host shuts down
///
/// systemd runs this automatically through godwit-shutdown.service. `host_shutdown` in the node's config.json controls
/// whether VMs migrate. A remaining VM with an armed standby switches over to it. Shutting VMs down requires neither quorum
/// nor the daemon. The node then runs no VMs until its daemon next starts, which also restarts the VMs that were shut down.
#[derive(Args, Debug)]
pub(crate) struct PrepareShutdown {
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    /// Force VMs off if they have not shut down after this time [default: each VM's --stop-grace]
    #[arg(long, value_name = "SECONDS", value_parser = parse_grace)]
    grace: Option<Duration>,
    #[command(flatten)]
    confirm: Confirm,
}

impl PrepareShutdown {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        log_to(LevelFilter::WARN, None);
        let output = session.output;
        let data = DataDir::existing(&self.data_dir)?;
        session.client = session.client.with_timeout(RESPONSE_TIMEOUT);
        let status = local_status(session, &data)?;
        self.confirm
            .ask("Migrate or shut down all VMs on this host?")?;

        // From here on, no failure may keep the VMs from being shut down.
        let shutdown = Shutdown::begin(&data);
        let record = |step| {
            let recorded = match &shutdown {
                Ok(shutdown) => shutdown.record(step).map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            };
            recorded.map_err(|error| {
                let text = format!("cannot write to {}: {error}", data.shutdown().display());
                CodedError::new(ErrorCode::Other, text)
            })
        };
        let mut vms = BTreeMap::new();
        let mut has_quorum = false;
        if let Some(status) = &status {
            let settings = NodeConfig::load(&data).map(|config| config.host_shutdown);
            let settings = or_warn(output, "using the default policy", settings);
            let settings: Settings = settings.unwrap_or_default();
            let retry_for = match status.quorum {
                true => ELECTION_TIMEOUT,
                false => Duration::ZERO,
            };
            let client = session.client.with_retries(retry_for);
            let evacuated = evacuate::run(&client, output, &status.node.id, settings, record);
            has_quorum = or_warn(output, "cannot cordon or drain the node", evacuated).is_some();
            let listed = list_vms(&session.client, &status.node.id);
            let listed = or_warn(output, "cannot read the VMs' grace periods", listed);
            vms.extend(listed.into_iter().flatten().map(|vm| (vm.id.clone(), vm)));
        }
        or_warn(output, "cannot block VM restarts", record(Step::Stop));
        let graces = vms.into_iter().map(|(id, vm): (String, Guest)| {
            let grace = grace_of(&vm).max(requested_grace(&session.client, &vm));
            (id, (vm.name, grace))
        });
        let outcomes = self.shut_down(output, &data, &graces.collect());
        let outcomes = outcomes.map_err(|error| {
            CodedError::from_error(ErrorCode::Other, &error).causing("cannot shut down the VMs")
        })?;
        if let Some(status) = status.filter(|_| has_quorum) {
            await_release(&session.client, &status.node.id);
            keep_quorum::for_other_hosts(&session.client, output);
        }
        summarize(session, &outcomes)
    }

    /// Shuts down the VMs that are left, and returns the outcome for each by name. `vms` has names and grace periods by id.
    fn shut_down(
        &self,
        output: Output,
        data: &DataDir,
        vms: &BTreeMap<String, (String, Duration)>,
    ) -> io::Result<Vec<(String, Outcome)>> {
        let name = |id: GuestId| {
            let vm = vms.get(&id.to_string());
            vm.map_or_else(|| id.to_string(), |(name, _)| name.clone())
        };
        let grace = |id: GuestId| {
            let own = vms.get(&id.to_string()).map(|(_, grace)| *grace);
            self.grace.or(own).unwrap_or(UNKNOWN_GRACE)
        };
        let announce = |id: GuestId, grace: Duration| {
            let (name, seconds) = (name(id), grace.as_secs());
            output.say(&format!("VM {name} has {seconds} s to shut down"));
        };
        let mut outcomes = Vec::new();
        shut_down_vms(data, grace, announce, |id, outcome| {
            let name = name(id);
            output.say(&match &outcome {
                Outcome::SwitchedOver => format!("VM {name} has switched over to its standby"),
                Outcome::ShutDown => format!("VM {name} has shut down"),
                Outcome::Forced(grace) => format!(
                    "warning: VM {name} did not shut down within {} s and was forced off",
                    grace.as_secs()
                ),
                Outcome::Suspended => format!(
                    "warning: VM {name} was forced off: it is an HA VM and was paused because this node has no quorum or \
                     no daemon"
                ),
                Outcome::Failed(error) => format!("warning: cannot shut down VM {name}: {error}"),
            });
            outcomes.push((name, outcome));
        })?;
        Ok(outcomes)
    }
}

/// The status of the node in `data`; `None` if its daemon does not respond.
///
/// # Errors
/// The session is with another node.
fn local_status(
    session: &mut Session,
    data: &DataDir,
) -> Result<Option<ClusterStatus>, CodedError> {
    let other_node = || {
        let text = format!(
            "this command works only with the local daemon for {}",
            data.path().display()
        );
        usage(
            text,
            "run it on the host that is shutting down, with its node's --data-dir and --socket",
        )
    };
    if !session.client.is_local() {
        return Err(other_node());
    }
    let status = session
        .client
        .cluster_status()
        .wait()
        .map_err(CodedError::from);
    let status: Option<ClusterStatus> =
        or_warn(session.output, "continuing without the daemon", status);
    match status.as_ref().and_then(|status| status.data_dir.as_ref()) {
        Some(dir) if *dir != data.path().display().to_string() => Err(other_node()),
        _ => Ok(status),
    }
}

/// The VMs of a node according to its own replica, which needs no quorum.
fn list_vms(client: &Client, node: &str) -> Result<Vec<Guest>, CodedError> {
    let vms = client.list::<Guest>().on_node(Some(node));
    Ok(vms.stale(true).wait()?.items)
}

/// The grace period of the request by which a VM is already being stopped; zero if there is none.
fn requested_grace(client: &Client, vm: &Guest) -> Duration {
    if vm.intent != Intent::Stopped {
        return Duration::ZERO;
    }
    if let Some(stop) = vm.stop {
        return Duration::from_secs(stop.requested_grace_seconds.unwrap_or(0));
    }
    let filter = EventFilter {
        object: Some(&vm.id),
        from: None,
        limit: Some(1000),
    };
    let events = client.events(filter).stale(true);
    let mut events = events.wait_for_known_items().unwrap_or_default();
    events.sort_by_key(|event| Reverse(event.revision));
    let mut latest = (events.iter()).take_while(|event| event.event == EventName::Updated);
    let requested = latest.find_map(|event| released_text::grace_in(&event.actor));
    requested.unwrap_or_default()
}

fn await_release(client: &Client, node: &str) {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let has_failover = |vms: Vec<Guest>| vms.iter().any(|vm| vm.failover != Failover::Never);
    while Instant::now() < deadline && list_vms(client, node).is_ok_and(has_failover) {
        thread::sleep(LOOK_EVERY);
    }
}

fn summarize(session: &Session, outcomes: &[(String, Outcome)]) -> Result<(), CodedError> {
    let (mut shut_down, mut forced, mut failed) = (Vec::new(), Vec::new(), Vec::new());
    let mut switched_over = Vec::new();
    for (name, outcome) in outcomes {
        match outcome {
            Outcome::SwitchedOver => switched_over.push(name.as_str()),
            Outcome::ShutDown => shut_down.push(name.as_str()),
            Outcome::Forced(_) | Outcome::Suspended => forced.push(name.as_str()),
            Outcome::Failed(_) => failed.push(name.as_str()),
        }
    }
    if !failed.is_empty() {
        let text = format!("these VMs may still be running: {}", failed.join(", "));
        return Err(CodedError::new(ErrorCode::Other, text)
            .with_fix("see guest.log in their subdirectories of the node's `guests` directory"));
    }
    let mut line = format!(
        "the host can shut down; VMs shut down: {}, forced off: {}",
        shut_down.len(),
        forced.len()
    );
    let mut document = json!({"shut_down": shut_down, "forced": forced});
    if !switched_over.is_empty() {
        line = format!("{line}, switched over: {}", switched_over.len());
        document["switched_over"] = json!(switched_over);
    }
    session.done(&document, &line)
}

fn or_warn<T>(output: Output, consequence: &str, result: Result<T, CodedError>) -> Option<T> {
    let warn = |error: &CodedError| {
        output.warn(&format!("{consequence}: {}", error.message));
    };
    result.inspect_err(warn).ok()
}
