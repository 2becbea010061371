//! `godwit migration`.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use godwit_proto::api::Migration;
use godwit_proto::codes::CodedError;
use hyper::Method;
use serde_json::Value;

use super::client::segment;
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
}

impl Name {
    fn find(&self, session: &mut Session, purpose: Purpose) -> Result<Self, CodedError> {
        let name = session.find(Kind::Migration, &self.name, purpose)?;
        Ok(Self { name })
    }

    fn path(&self, rest: &str) -> String {
        format!("/v1/migrations/{}{rest}", segment(&self.name))
    }
}

impl MigrationArgs {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| match &self.command {
            Command::List => list(session),
            Command::Watch(migration) => {
                let migration = migration.find(session, Purpose::Use)?;
                let found: Migration = session.fetch(&migration.path(""))?;
                follow(session, &found.id)
            }
            Command::Cancel(migration) => {
                let migration = migration.find(session, Purpose::End)?;
                let path = migration.path("/cancel");
                let told: Value = session.client.change::<()>(&Method::POST, &path, None)?;
                let line = format!("requested cancellation of migration {}", migration.name);
                session.done(&told, &line)
            }
            Command::Receipt(migration) => {
                let migration = migration.find(session, Purpose::Use)?;
                session.show(&migration.path("/receipt"), receipt)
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
