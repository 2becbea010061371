//! `godwit backup restore`.

use clap::Args;
use godwit_proto::api::{Backup, Guest, Intent, RestoreFromBackup};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::select::{self, Which};
use super::{backups, target};
use crate::cli::common::confirm::MustConfirm;
use crate::cli::common::current_project::beside;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::operation::job;
use crate::cli::vm::replace_disks;

/// Create a stopped VM from a backup, or restore over an existing VM with --replace
#[derive(Args, Debug)]
pub(super) struct Restore {
    /// Name that the VM had
    vm: String,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    target: target::Choice,
    /// Restore over the existing VM, which keeps its name, addresses, policies and volume names; its old disks are retained for up to a day
    #[arg(long, conflicts_with_all = ["network", "isolated", "node", "replicas"])]
    replace: bool,
    /// Name of the new VM, which then gets new MAC addresses, or of the VM to replace [default: the original name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Pool for all disks or, with --replace, for those that the VM lacks [default: the pools with the original names]
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// Network for the NICs whose network does not exist or, if all exist, for all NICs [default: the networks with the original names]
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Omit the NICs, labels, replicas and failover policy, and keep the VM out of schedules, to look at the backup safely
    #[arg(long, conflicts_with_all = ["network", "replicas"])]
    isolated: bool,
    /// Node that writes the disks [default: chosen by the scheduler]
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Number of replicas in a local pool [default: the original number, as far as there are nodes]
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Continue past lost parts of the backup: they become zeros, and the affected ranges and files are listed
    #[arg(long)]
    skip_damaged: bool,
    /// Skip the confirmation prompt of --replace; required without a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: Wait,
}

impl Restore {
    pub(super) fn run(&self, session: &Session) -> Result<(), CodedError> {
        let target = self.target.find(session)?;
        let list = backups(session, &target)?;
        let vm = session.stored_name(&self.vm)?;
        let warn = |text: String| session.warn(&[text]);
        let backup = self.which.find(&list.items, Some(&vm), warn)?;
        let request = RestoreFromBackup {
            backup: backup.id.clone(),
            name: self.name.clone(),
            pool: self.pool.clone(),
            network: self.network.clone(),
            node: self.node.clone(),
            replicas: self.replicas,
            isolated: self.isolated,
            skip_damaged: self.skip_damaged,
            replace: self.replace,
        };
        let name = beside(&vm, self.name.as_ref().unwrap_or(&vm));
        let call = session.client.restore_from_backup(&target, &request);
        if self.replace {
            let found = session
                .get::<Guest>(&name)
                .map_err(|error| match error.code() {
                    ErrorCode::NotFound => error.with_fix(
                        "omit --replace to create it, or name the VM to replace with --name",
                    ),
                    _ => error,
                })?;
            MustConfirm { yes: self.yes }.ask(&question(&found, backup))?;
            let line = format!("restored VM {name} from {}", select::describe(backup));
            return replace_disks(session, call, self.wait, &found.id, line);
        }
        job::run(session, call, self.wait, |_| {
            let backup = select::describe(backup);
            format!("created VM {name} from {backup}; start it with `godwit vm start {name}`")
        })
    }
}

fn question(vm: &Guest, backup: &Backup) -> String {
    let origin = match backup.source.vm_id == vm.id {
        true => "",
        false => ", which was taken of a VM with another ID",
    };
    let restart = match vm.intent {
        Intent::Running => " The VM is forced off once its new disks are ready, and starts again.",
        _ => "",
    };
    format!(
        "VM {} gets the disks and the hardware of {}{origin}.{restart} Its current disks are retained for a day, but only if their pool has \
         space, and for at most three restores. Discard its current data?",
        vm.name,
        select::describe(backup)
    )
}
