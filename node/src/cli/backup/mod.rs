//! `godwit backup`.

mod boot_test;
mod files;
mod repair;
mod restore;
mod schedule;
mod select;
mod target;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use godwit_proto::api::{Backup, BackupList, CreateBackup, Guest, VerifyBackups};
use godwit_proto::codes::CodedError;
use godwit_system::size::bytes;
use serde_json::json;

use self::select::{Which, short};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::{Reach, Session};
use crate::cli::common::table::Table;
use crate::cli::common::waiting::Wait;
use crate::cli::operation::job::{self, quality};
use crate::cli::vm::Selection;

pub(super) use self::files::read_files;
pub(super) use self::select::{local_time, parse_time};
pub(super) use self::target::RepositoryArgs;

/// How long a node may take to read the list of backups, or the index of a large repository.
const REPOSITORY_TIMEOUT: Duration = Duration::from_mins(15);

/// Back up and restore VMs, in a directory or an S3 bucket that restic can read too
#[derive(Args, Debug)]
pub(super) struct BackupArgs {
    #[command(flatten)]
    reach: Reach,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Manage the repositories that hold backups
    #[command(subcommand)]
    Target(target::Command),
    Schedule(schedule::Schedule),
    /// Back up running or stopped VMs now
    Create {
        #[command(flatten)]
        vms: Selection,
        #[command(flatten)]
        target: target::Choice,
        /// Read all data, not only what has changed; only new data is stored either way
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// List backups, oldest first
    List {
        /// List only those of the VM with this name
        vm: Option<String>,
        #[command(flatten)]
        target: target::Choice,
    },
    Ls(files::Ls),
    Extract(files::Extract),
    Attach(files::Attach),
    Restore(restore::Restore),
    Verify(Verify),
    Repair(repair::Repair),
    /// Delete a backup; `godwit backup prune` frees its space
    #[command(visible_alias = "rm")]
    Delete {
        /// Backup ID, or its first 8 digits
        backup: String,
        #[command(flatten)]
        target: target::Choice,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Free the space of deleted backups
    Prune {
        #[command(flatten)]
        target: target::Choice,
        /// Free it even while backups are missing; those that share this data can then never be recovered
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

/// Read the data of backups back, and optionally boot them
#[derive(Args, Debug)]
struct Verify {
    /// Verify only the backups of the VM with this name
    vm: Option<String>,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    target: target::Choice,
    #[command(flatten)]
    boot: boot_test::BootTest,
    #[command(flatten)]
    wait: Wait,
}

impl BackupArgs {
    pub(super) fn execute(&self) -> ExitCode {
        self.reach.run(|session| {
            session.client = session.client.with_timeout(REPOSITORY_TIMEOUT);
            self.command.run(session)
        })
    }
}

impl Command {
    fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        match self {
            Self::Target(command) => command.run(session),
            Self::Schedule(schedule) => schedule.run(session),
            Self::Create {
                vms,
                target,
                full,
                wait,
            } => {
                let request = CreateBackup {
                    target: target.find(session)?,
                    full: *full,
                };
                vms.each(session, Purpose::Use, |session, vm| {
                    let name = session.get::<Guest>(vm)?.name;
                    let call = session.client.create_backup(vm, &request);
                    job::run(session, call, *wait, |result| {
                        let id = short(result.backup.as_deref().unwrap_or_default());
                        let (read, stored) = (bytes(result.read_bytes), bytes(result.stored_bytes));
                        format!(
                            "created backup {id} of VM {name}: read {read}, stored {stored}, {}",
                            quality(result)
                        )
                    })
                })
            }
            Self::List { vm, target } => print_list(
                session,
                backups(session, &target.find(session)?)?,
                vm.as_deref(),
            ),
            Self::Ls(ls) => ls.run(session),
            Self::Extract(extract) => extract.run(session),
            Self::Attach(attach) => attach.run(session),
            Self::Restore(restore) => restore.run(session),
            Self::Verify(verify) => verify.run(session),
            Self::Repair(repair) => repair.run(session),
            Self::Delete {
                backup,
                target,
                confirm,
            } => {
                let target = target.find(session)?;
                let list = session.client.list_backups(&target).wait()?;
                warn_of_withheld(session, &list);
                let ids = list.items.iter().map(|backup| &backup.id);
                let id = select::by_prefix(ids.chain(&list.damaged), backup)?;
                let found = list.items.iter().find(|backup| backup.id == *id);
                let what =
                    found.map_or_else(|| format!("damaged backup {}", short(id)), select::describe);
                confirm.ask(&format!("Delete {what}?"))?;
                let deleted = session.client.delete_backup(&target, id).wait()?;
                session.done(&deleted, &format!("deleted {what}"))
            }
            Self::Prune {
                target,
                force,
                wait,
            } => {
                let call = session.client.prune_backups(&target.find(session)?);
                job::run(session, call.force(*force), *wait, |result| {
                    format!("freed {}", bytes(result.stored_bytes))
                })
            }
        }
    }
}

impl Verify {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let stored = self.vm.as_deref().map(|vm| session.stored_name(vm));
        let stored = stored.transpose()?;
        let (target, vm) = (self.target.find(session)?, stored.as_deref());
        // If the target is broken, the job must fail, which the cluster reports as a problem.
        let list = match self.which.is_given() || self.boot.is_wanted() {
            true => backups(session, &target)?,
            false => BackupList::default(),
        };
        let find = || {
            self.which
                .find(&list.items, vm, |text| session.warn(&[text]))
        };
        let only = self.which.is_given().then(find).transpose()?;
        let request = VerifyBackups {
            vm: self.vm.clone(),
            backup: only.map(|backup| backup.id.clone()),
        };
        let call = session.client.verify_backups(&target, &request);
        if !self.boot.is_wanted() {
            return job::run(session, call, self.wait, |result| {
                let read = bytes(result.read_bytes);
                format!("the verified backups are intact; read {read}")
            });
        }
        let verified = job::complete(session, call)?;
        let booted = only.map_or_else(
            || select::latest_of_each(&list.items, vm),
            |backup| vec![backup],
        );
        self.boot.run(session, &target, &booted)?;
        let ids = Vec::from_iter(booted.iter().map(|backup| &backup.id));
        session.done(
            &json!({"job": verified, "booted": ids}),
            &format!("the backups are intact; backups that booted: {}", ids.len()),
        )
    }
}

fn backups(session: &Session, target: &str) -> Result<BackupList, CodedError> {
    let list = session.client.list_backups(target).wait()?;
    session.warn(&Vec::from_iter(list.damaged.iter().map(|id| {
        format!("backup {} is damaged, and cannot be listed", short(id))
    })));
    warn_of_withheld(session, &list);
    Ok(list)
}

fn warn_of_withheld(session: &Session, list: &BackupList) {
    if list.withheld > 0 {
        session.warn(&[format!(
            "old backups that may be from another cluster are hidden ({}); an operator of the whole cluster can restore them",
            list.withheld
        )]);
    }
}

fn print_list(session: &Session, mut list: BackupList, vm: Option<&str>) -> Result<(), CodedError> {
    let vm = vm.map(|vm| session.stored_name(vm)).transpose()?;
    list.items
        .retain(|backup| vm.as_ref().is_none_or(|vm| backup.vm == *vm));
    session.done(&list, &table(&list.items))
}

fn table(backups: &[Backup]) -> String {
    let mut table = Table::new(&[
        "ID",
        "VM",
        "TIME",
        "SIZE",
        "DATA",
        "CONSISTENCY",
        "SCHEDULE",
    ]);
    for backup in backups {
        table.row(vec![
            short(&backup.id),
            backup.vm.clone(),
            local_time(backup.time),
            bytes(backup.size_bytes),
            bytes(backup.data_bytes),
            backup
                .consistency
                .map_or("", |consistency| consistency.name())
                .into(),
            backup.schedule.clone().unwrap_or_default(),
        ]);
    }
    table.to_string()
}
