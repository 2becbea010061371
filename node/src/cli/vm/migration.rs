//! `godwit migration`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{Guest, Migration, Reason, RepairCause};
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;

use super::migrate::follow;
use super::receipt::receipt;
use crate::cli::common::find::Purpose;
use crate::cli::common::resource::{Listed, list};
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::Facts;
use crate::cli::common::text::age;
use crate::cli::storage::replica_text::disk_copy;

/// List, show, watch and cancel migrations
#[derive(Args, Debug)]
pub(crate) struct MigrationArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List migrations that are in progress or recently finished
    #[command(visible_alias = "ls")]
    List,
    /// Show the state or result of a migration
    Show(Name),
    /// Show the progress of a migration until it finishes, then its report
    Watch(Name),
    /// Cancel a migration before the handover; the VM keeps running on the source
    Cancel(Name),
    /// Show a migration report: timings, bytes transferred and downtime
    #[command(name = "report", visible_alias = "receipt")]
    Receipt(Name),
}

#[derive(Args, Clone, Debug)]
struct Name {
    /// Migration name or ID; otherwise a VM name, which stands for that VM's latest migration
    #[arg(value_name = "MIGRATION")]
    name: String,
    /// Always treat MIGRATION as a VM, even if a migration has the same name
    #[arg(long)]
    vm: bool,
}

impl Name {
    /// The name or ID that selects the migration in the API.
    fn find(&self, session: &Session, purpose: Purpose) -> Result<String, CodedError> {
        if self.vm {
            return Ok(session.lookup::<Guest>(&self.name, purpose)?.id);
        }
        let name = session.find::<Migration>(&self.name, purpose)?;
        // Migrations are named `VM-EPOCH`, so `web-2` can be both a VM and a migration of `web`. The migration takes
        // precedence, because scripts rely on that.
        if let Ok(vm) = session.client.show::<Guest>(&name).stale(true).wait()
            && let Ok(migration) = session.client.show::<Migration>(&name).stale(true).wait()
            && migration.guest.id != vm.id
        {
            let other = migration.guest.name;
            session.output.warn(&format!(
                "{name} is a migration of VM {other}; for the latest migration of VM {name}, add --vm"
            ));
        }
        Ok(name)
    }
}

impl MigrationArgs {
    pub(crate) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::List => list(session, session.client.list::<Migration>()),
            Command::Show(migration) => {
                let name = migration.find(session, Purpose::Use)?;
                session.show(session.client.show::<Migration>(&name), facts)
            }
            Command::Watch(migration) => {
                let found: Migration = session.get(&migration.find(session, Purpose::Use)?)?;
                follow(session, &found.id)
            }
            Command::Cancel(migration) => {
                let name = migration.find(session, Purpose::End)?;
                let found = session.client.cancel_migration(&name).document().wait()?;
                let which = found.as_ref().map_or_else(String::new, |found| {
                    format!(" {} of VM {}", found.name, found.guest.name)
                });
                // A daemon of an older release responds before it knows the outcome.
                let line = match found.as_ref().is_some_and(|found| found.failure.is_some()) {
                    true => format!("canceled migration{which}"),
                    false => format!("requested cancellation of migration{which}"),
                };
                session.done(found.raw(), &line)
            }
            Command::Receipt(migration) => {
                let name = migration.find(session, Purpose::Use)?;
                session.show(session.client.migration_report(&name), receipt)
            }
        })
    }
}

fn phase(migration: &Migration) -> String {
    migration
        .disk_copy
        .map_or_else(|| migration.phase.name().into(), disk_copy)
}

fn facts(migration: &Migration) -> String {
    let reason = match migration.reason {
        Reason::Asked => format!("requested by {}", migration.asked_by),
        Reason::Drain { .. } => format!("drain of node {}", migration.source.name),
        Reason::Rebalance => match migration.repairs {
            Some(RepairCause::HostFault) => format!("a fault of node {}", migration.source.name),
            Some(RepairCause::PlacementRule) => "a required placement rule".into(),
            Some(RepairCause::Unknown) | None => "rebalancing".into(),
        },
    };
    let error = migration.failure.clone().map(CodedError::from);
    let downtime = migration.blackout_ms.map(|ms| format!("{ms:.1} ms"));
    let report = migration
        .has_receipt
        .then(|| format!("godwit migration report {}", migration.name));
    Facts::default()
        .add("name", &migration.name)
        .add("id", &migration.id)
        .add("vm", &migration.guest.name)
        .add("from", &migration.source.name)
        .add("to", &migration.target.name)
        .add("phase", phase(migration))
        .add_if(
            migration.memory_follows,
            "memory",
            "still arriving from the source",
        )
        .add_some("error", error)
        .add("reason", reason)
        .add("started", migration.created.to_string())
        .add_some("ended", migration.ended)
        .add_some("downtime", downtime)
        .add_some("sent", migration.sent_bytes.map(bytes))
        .add_some("details", report)
        .to_string()
}

impl Listed for Migration {
    const COLUMNS: &[&str] = &["NAME", "VM", "FROM", "TO", "PHASE", "AGE", "ERROR"];

    fn row(&self) -> Vec<String> {
        let failure = self.failure.as_ref();
        vec![
            self.name.clone(),
            self.guest.name.clone(),
            self.source.name.clone(),
            self.target.name.clone(),
            phase(self),
            age(self.created),
            failure.map_or_else(String::new, |failure| failure.message.clone()),
        ]
    }
}
