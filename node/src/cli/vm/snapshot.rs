//! `godwit vm snapshot`, `snapshots`, `rollback` and `clone`.

use clap::Subcommand;
use godwit_proto::api::{CloneGuest, CreateSnapshot, Guest, Page, Rollback, Snapshot};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;
use serde_json::Value;

use super::super::confirm::{Confirm, MustConfirm};
use super::super::current_project::beside;
use super::super::find::Purpose;
use super::super::job::{self, quality};
use super::super::session::Session;
use super::super::table::Table;
use super::super::text::{age, names};
use super::super::waiting::Wait;
use super::Name;

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Take a snapshot of a running or stopped VM, or delete one
    ///
    /// The VM pauses for milliseconds, and its disks are copied while it runs. A snapshot is in the same pools as the VM, so
    /// it is not a backup.
    Snapshot {
        #[command(flatten)]
        guest: Name,
        /// Snapshot name: a-z, 0-9 and dashes
        #[arg(id = "snapshot", value_name = "NAME")]
        name: String,
        /// Include the memory, so that a rollback resumes the VM where it was
        #[arg(long)]
        memory: bool,
        /// Delete the snapshot
        #[arg(long, conflicts_with = "memory")]
        delete: bool,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        wait: Wait,
    },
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
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let client = &session.client;
        match self {
            Self::Snapshot {
                guest,
                name,
                delete: true,
                confirm,
                ..
            } => {
                let snapshot = find(session, guest, name)?;
                confirm.ask(&format!("Delete snapshot {}?", snapshot.name))?;
                session.done(
                    &session.change(client.delete::<Snapshot>(&snapshot.id))?,
                    &format!("deleted snapshot {}", snapshot.name),
                )
            }
            Self::Snapshot {
                guest,
                name,
                memory,
                wait,
                ..
            } => {
                let guest = guest.find(session, Purpose::Use)?;
                let call = client.create_snapshot(
                    &guest,
                    &CreateSnapshot {
                        name: name.clone(),
                        memory: *memory,
                    },
                );
                job::run(session, call, *wait, |result| {
                    format!(
                        "created snapshot {name} of VM {guest}: {}, {}",
                        bytes(result.stored_bytes),
                        quality(result)
                    )
                })
            }
            Self::Snapshots { vm } => list(session, vm.as_deref()),
            Self::Rollback {
                guest,
                snapshot,
                start,
                no_start,
                confirm,
                wait,
            } => {
                let found = find(session, guest, snapshot)?;
                let (vm, since) = (&found.guest.name, age(found.created));
                confirm.ask(&format!("Discard everything that VM {vm} has written since snapshot {snapshot} was taken, {since} ago?"))?;
                let request = Rollback {
                    discard_changes: true,
                    start: (*start || *no_start).then_some(*start),
                };
                job::run(
                    session,
                    client.roll_back(&found.id, &request),
                    *wait,
                    |_| format!("rolled VM {vm} back to snapshot {snapshot}"),
                )
            }
            Self::Clone {
                guest,
                name,
                snapshot,
                wait,
            } => {
                let guest = guest.find(session, Purpose::Use)?;
                let call = client.clone_guest(
                    &guest,
                    &CloneGuest {
                        name: name.clone(),
                        snapshot: snapshot.clone(),
                    },
                );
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

/// A snapshot of a VM, whose name may be given with or without that of the VM.
fn find(session: &Session, guest: &Name, name: &str) -> Result<Snapshot, CodedError> {
    let prefix = session
        .get::<Guest>(&guest.find(session, Purpose::End)?)?
        .name
        + ".";
    let short = name
        .strip_prefix(&prefix)
        .or_else(|| name.strip_prefix(project_name::local(&prefix)));
    session.get(&format!("{prefix}{}", short.unwrap_or(name)))
}

fn list(session: &Session, vm: Option<&str>) -> Result<(), CodedError> {
    let vm = session
        .find_given::<Guest>(vm)?
        .map(|vm| session.get::<Guest>(&vm))
        .transpose()?;
    let mut page: Page<Value> = session.fetch(session.client.list::<Snapshot>().parse_as())?;
    page.items
        .retain(|item| vm.as_ref().is_none_or(|vm| item["guest"]["id"] == *vm.id));
    page.items.sort_by_key(|item| item["created"].to_string());
    session.write(serde_json::json!(page), |page: &Page<Snapshot>| {
        let mut table = Table::new(&["VM", "SNAPSHOT", "AGE", "SIZE", "CONSISTENCY", "NODES"]);
        for snapshot in &page.items {
            let nodes = match (names(&snapshot.nodes, ","), snapshot.degraded) {
                (nodes, _) if nodes.is_empty() => "(unavailable)".into(),
                (nodes, true) => format!("{nodes} (degraded)"),
                (nodes, false) => nodes,
            };
            let name = snapshot
                .name
                .split_once('.')
                .map_or(&*snapshot.name, |(_, name)| name);
            table.row(vec![
                snapshot.guest.name.clone(),
                name.into(),
                age(snapshot.created),
                bytes(snapshot.stored_bytes),
                snapshot.consistency.name().into(),
                nodes,
            ]);
        }
        table.to_string()
    })
}
