//! `godwit vm snapshots`, `rollback` and `clone`.

use std::time::{Duration, Instant};

use clap::Subcommand;
use godwit_client::Call;
use godwit_proto::api::{
    CloneGuest, Guest, GuestState, Intent, Job, Page, Rollback, Snapshot, Written,
};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;
use serde_json::Value;

use super::name::Name;
use super::start::failed_to_start;
use super::take_snapshot::TakeSnapshot;
use super::watch::{LONGEST, wait_for};
use crate::cli::common::confirm::MustConfirm;
use crate::cli::common::current_project::beside;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{LOOK_EVERY, Session};
use crate::cli::common::table::Table;
use crate::cli::common::text::{age, names};
use crate::cli::common::waiting::Wait;
use crate::cli::operation::job;

/// How long a list waits for the nodes to measure its snapshots. The others are listed without that.
const MEASURING_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    Snapshot(TakeSnapshot),
    /// List snapshots, oldest first
    Snapshots {
        /// List only those of this VM (name or ID)
        vm: Option<String>,
    },
    /// Return a VM to a snapshot, and discard everything that it has written since
    Rollback {
        #[command(flatten)]
        guest: Name,
        /// Snapshot name
        snapshot: String,
        /// Start the VM afterwards [default: if it is running, or if the snapshot has memory]
        #[arg(long)]
        start: bool,
        /// Leave the VM stopped; the memory of the snapshot is not used
        #[arg(long, conflicts_with = "start")]
        no_start: bool,
        #[command(flatten)]
        confirm: MustConfirm,
        #[command(flatten)]
        wait: Wait,
    },
    /// Create a stopped copy of a VM, with new MAC addresses, IP addresses and instance ID
    Clone {
        #[command(flatten)]
        guest: Name,
        /// Name of the new VM: a-z, 0-9 and dashes
        #[arg(id = "new", value_name = "NAME")]
        name: String,
        /// Copy this snapshot of the VM instead of its current state
        #[arg(long, value_name = "NAME")]
        snapshot: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
}

impl SnapshotCommand {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        match self {
            Self::Snapshot(command) => command.run(session),
            Self::Snapshots { vm } => list(session, vm.as_deref()),
            Self::Rollback {
                guest,
                snapshot,
                start,
                no_start,
                confirm,
                wait,
            } => {
                let found = find(session, &guest.name, snapshot)?;
                let (vm, since) = (&found.guest.name, age(found.created));
                confirm.ask(&format!(
                    "Discard everything that VM {vm} has written since snapshot {snapshot} was taken, {since} ago?"
                ))?;
                let request = Rollback {
                    discard_changes: true,
                    start: (*start || *no_start).then_some(*start),
                };
                let call = session.client.roll_back(&found.id, &request);
                let line = format!("rolled VM {vm} back to snapshot {snapshot}");
                replace_disks(session, call, *wait, &found.guest.id, line)
            }
            Self::Clone {
                guest,
                name,
                snapshot,
                wait,
            } => {
                let guest = guest.find(session, Purpose::Use)?;
                let request = CloneGuest {
                    name: name.clone(),
                    snapshot: snapshot.clone(),
                };
                let call = session.client.clone_guest(&guest, &request);
                let name = beside(&guest, name);
                job::run(session, call, *wait, |_| {
                    format!(
                        "created VM {name} from VM {guest}; start it with `godwit vm start {name}`"
                    )
                })
            }
        }
    }
}

/// Runs a job that replaces the disks of the VM `id`, and waits for the VM's restart. `line` describes the job's success.
pub(in crate::cli) fn replace_disks(
    session: &Session,
    call: Call<Written<Job>>,
    wait: Wait,
    id: &str,
    line: String,
) -> Result<(), CodedError> {
    let began = Instant::now();
    job::run_then(session, call, wait, |_| {
        // `--timeout` includes the job, and the default does not.
        let spent = began.elapsed();
        let limit = wait.limit(LONGEST + spent).saturating_sub(spent);
        if let Err(mut error) = await_restart(session, id, limit) {
            error.message = format!("{line}, but {}", error.message);
            return Err(error);
        }
        Ok(line)
    })
}

/// Waits until a VM runs after its rollback, unless it is meant to be off.
fn await_restart(session: &Session, id: &str, limit: Duration) -> Result<(), CodedError> {
    // With shared blocks, the usual pause between two checks would be a large part of a rollback.
    let (began, show) = (Instant::now(), session.client.show::<Guest>(id).document());
    while began.elapsed() < limit.min(LOOK_EVERY * 2)
        && session.poll(&show)?.state == GuestState::Starting
    {
        std::thread::sleep(LOOK_EVERY / 20);
    }
    let mut failed = None;
    let is_settled = |guest: &Guest| match guest.state {
        _ if guest.intent == Intent::Stopped => true,
        GuestState::Running | GuestState::Paused => true,
        // The cluster retries at once, so a failure counts only if the next check still finds it.
        GuestState::Failed => failed.replace(guest.observed) == Some(guest.observed),
        GuestState::Stopped | GuestState::Starting | GuestState::Unknown => false,
    };
    let guest = wait_for(session, id, limit, None, is_settled)?;
    match &guest.failure {
        Some(failure) if guest.intent != Intent::Stopped => {
            Err(failed_to_start(&guest, failure.clone().into()))
        }
        _ => Ok(()),
    }
}

/// A snapshot of a VM, whose name may be given with or without that of the VM.
pub(super) fn find(session: &Session, vm: &str, name: &str) -> Result<Snapshot, CodedError> {
    let prefix = session.lookup::<Guest>(vm, Purpose::End)?.name + ".";
    let short = name
        .strip_prefix(&prefix)
        .or_else(|| name.strip_prefix(project_name::local(&prefix)));
    session.get(&format!("{prefix}{}", short.unwrap_or(name)))
}

fn list(session: &Session, vm: Option<&str>) -> Result<(), CodedError> {
    let vm = vm.map(|vm| session.lookup::<Guest>(vm, Purpose::Use));
    let vm = vm.transpose()?;
    let mut page: Page<Value> = session.fetch(session.client.list::<Snapshot>().parse_as())?;
    page.items
        .retain(|item| vm.as_ref().is_none_or(|vm| item["guest"]["id"] == *vm.id));
    page.items.sort_by_key(|item| item["created"].to_string());
    session.write(serde_json::json!(page), |page: &Page<Snapshot>| {
        let mut table = Table::new(&[
            "VM",
            "SNAPSHOT",
            "AGE",
            "SIZE",
            "FREES",
            "CONSISTENCY",
            "NODES",
            "DESCRIPTION",
        ]);
        let deadline = Instant::now() + MEASURING_TIME;
        for snapshot in &page.items {
            let mut nodes = match (names(&snapshot.nodes, ","), snapshot.degraded) {
                (nodes, _) if nodes.is_empty() => "(unavailable)".into(),
                (nodes, true) => format!("{nodes} (degraded)"),
                (nodes, false) => nodes,
            };
            if snapshot.damaged {
                nodes.push_str(" (damaged)");
            }
            let name = snapshot
                .name
                .split_once('.')
                .map_or(&*snapshot.name, |(_, name)| name);
            table.row(vec![
                snapshot.guest.name.clone(),
                name.into(),
                age(snapshot.created),
                bytes(snapshot.stored_bytes),
                (Instant::now() < deadline)
                    .then(|| {
                        session
                            .client
                            .snapshot_usage(&snapshot.id)
                            .wait()
                            .ok()?
                            .freed_bytes
                    })
                    .flatten()
                    .map(bytes)
                    .unwrap_or_default(),
                snapshot.consistency.name().into(),
                nodes,
                snapshot.description.clone(),
            ]);
        }
        table.to_string()
    })
}
