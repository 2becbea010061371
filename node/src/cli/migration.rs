//! `godwit migration`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::{Guest, Migration};
use godwit_proto::codes::CodedError;
use hyper::Method;
use serde_json::Value;

use super::client::{read, segment};
use super::find::{Kind, Purpose};
use super::receipt::receipt;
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
    /// The migration's path in the API.
    fn path(&self, session: &mut Session, purpose: Purpose) -> Result<String, CodedError> {
        if self.vm {
            let vm = session.find(Kind::Guest, &self.name, purpose)?;
            let vm: Guest = session.fetch(&format!("/v1/guests/{}", segment(&vm)))?;
            return Ok(format!("/v1/migrations/{}", vm.id));
        }
        let name = segment(&session.find(Kind::Migration, &self.name, purpose)?);
        let path = format!("/v1/migrations/{name}");
        // Migrations are named `VM-EPOCH`, so `web-2` can be both a VM and a migration of `web`. The migration takes
        // precedence, because scripts rely on that.
        let mut local = |path: &str| session.client.get(&format!("{path}?stale=true")).ok();
        if let Some(vm) = local(&format!("/v1/guests/{name}"))
            && let Some(migration) = local(&path)
            && migration["guest"]["id"] != vm["id"]
        {
            let other = migration["guest"]["name"].as_str().unwrap_or_default();
            session.output.say(&format!(
                "warning: {name} is a migration of VM {other}; for the latest migration of VM {name}, add --vm"
            ));
        }
        Ok(path)
    }
}

impl MigrationArgs {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::List => list(session),
            Command::Watch(migration) => {
                let path = migration.path(session, Purpose::Use)?;
                let found: Migration = session.fetch(&path)?;
                follow(session, &found.id)
            }
            Command::Cancel(migration) => {
                let path = migration.path(session, Purpose::End)? + "/cancel";
                let told: Value = session.client.change::<()>(&Method::POST, &path, None)?;
                let found: Option<Migration> = read(told.clone())?;
                let which = found.map_or_else(String::new, |found| {
                    format!(" {} of VM {}", found.name, found.guest.name)
                });
                let line = format!("requested cancellation of migration{which}");
                session.done(&told, &line)
            }
            Command::Receipt(migration) => {
                let path = migration.path(session, Purpose::Use)? + "/receipt";
                session.show(&path, receipt)
            }
        })
    }
}

fn list(session: &mut Session) -> Result<(), CodedError> {
    let columns = ["NAME", "VM", "FROM", "TO", "PHASE", "AGE", "ERROR"];
    session.list("/v1/migrations", &columns, |migration: &Migration| {
        let failure = migration.failure.as_ref();
        vec![
            migration.name.clone(),
            migration.guest.name.clone(),
            migration.source.name.clone(),
            migration.target.name.clone(),
            migration.phase.name().into(),
            age(migration.created),
            failure.map_or_else(String::new, |failure| failure.message.clone()),
        ]
    })
}
