//! `godwit migration`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{Guest, Migration};
use godwit_proto::codes::CodedError;

use super::find::Purpose;
use super::receipt::receipt;
use super::replica_text::disk_copy;
use super::resource::{Listed, list};
use super::session::{Reach, Session};
use super::text::age;
use super::vm::follow;

/// List, watch and cancel migrations
#[derive(Args, Debug)]
pub(super) struct MigrationArgs {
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
            let vm = session.find::<Guest>(&self.name, purpose)?;
            return Ok(session.get::<Guest>(&vm)?.id);
        }
        let name = session.find::<Migration>(&self.name, purpose)?;
        // Migrations are named `VM-EPOCH`, so `web-2` can be both a VM and a migration of `web`. The migration takes
        // precedence, because scripts rely on that.
        if let Ok(vm) = session.client.show::<Guest>(&name).stale(true).wait()
            && let Ok(migration) = session.client.show::<Migration>(&name).stale(true).wait()
            && migration.guest.id != vm.id
        {
            let other = migration.guest.name;
            session.output.say(&format!(
                "warning: {name} is a migration of VM {other}; for the latest migration of VM {name}, add --vm"
            ));
        }
        Ok(name)
    }
}

impl MigrationArgs {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::List => list(session, session.client.list::<Migration>()),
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
                let line = format!("requested cancellation of migration{which}");
                session.done(found.raw(), &line)
            }
            Command::Receipt(migration) => {
                let name = migration.find(session, Purpose::Use)?;
                session.show(session.client.migration_report(&name), receipt)
            }
        })
    }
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
            self.disk_copy
                .map_or_else(|| self.phase.name().into(), disk_copy),
            age(self.created),
            failure.map_or_else(String::new, |failure| failure.message.clone()),
        ]
    }
}
