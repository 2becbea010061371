//! `godwit vm snapshot`.

use clap::Args;
use godwit_proto::api::{Guest, NewSnapshot, Snapshot};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;

use super::selection::Selection;
use super::snapshot::find;
use crate::cli::common::args::Assignment;
use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::usage;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::operation::job::{self, quality};

/// Take a snapshot of running or stopped VMs, or delete one
///
/// The VM pauses for milliseconds, and its disks are copied while it runs. A snapshot is in the same pools as the VM, so
/// it is not a backup.
#[derive(Args, Debug)]
#[command(
    override_usage = "godwit vm snapshot [OPTIONS] <VM>... <NAME>\n       godwit vm snapshot [OPTIONS] <--selector <KEY=VALUE>|--all> <NAME>"
)]
pub(super) struct TakeSnapshot {
    /// VM names or IDs, then the snapshot's name: a-z, 0-9 and dashes
    #[arg(value_name = "VM", required = true)]
    words: Vec<String>,
    /// Select the VMs with this label instead; repeatable, and all labels must match. Selects only in the current project
    #[arg(short = 'l', long, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<Assignment>,
    /// Select all VMs of the current project instead
    #[arg(long, conflicts_with = "selector")]
    all: bool,
    /// Include the memory, so that a rollback resumes the VM where it was
    #[arg(long)]
    memory: bool,
    /// A note about the snapshot, on one line
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Delete the snapshot
    #[arg(long, conflicts_with_all = ["memory", "description"])]
    delete: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    wait: Wait,
}

impl TakeSnapshot {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let (name, vms) = self.split()?;
        // As in `vm snapshot db delete old`. A VM may have such a name too.
        for word in vms {
            if let Some(hint) = habit_hint("VM", word)
                && let Err(error) = session.get::<Guest>(word)
                && error.code() == ErrorCode::NotFound
            {
                return Err(error.with_fix(hint));
            }
        }
        let selection = Selection::new(vms.into(), self.selector.clone(), self.all);
        if self.delete {
            return self.delete(session, &selection, name);
        }
        let selected = selection.select(session)?;
        if let Some(hint) = habit_hint(if let [vm] = vms { vm } else { "VM" }, name) {
            session.warn(&[format!(
                "\"{name}\" is taken as the name of a new snapshot; {hint}"
            )]);
            self.confirm
                .ask(&format!("Create a snapshot called \"{name}\"?"))?;
        }
        let request = NewSnapshot {
            name: name.into(),
            memory: self.memory,
            description: self.description.clone().unwrap_or_default(),
        };
        selected.run(session, Purpose::Use, |session, vm| {
            let shown = session.get::<Guest>(vm)?.name;
            let call = session.client.take_snapshot(vm, &request);
            job::run(session, call, self.wait, |result| {
                let (size, quality) = (bytes(result.stored_bytes), quality(result));
                format!("created snapshot {name} of VM {shown}: {size}, {quality}")
            })
        })
    }

    /// The snapshot's name, and the VMs before it.
    fn split(&self) -> Result<(&str, &[String]), CodedError> {
        let needs_names = self.selector.is_empty() && !self.all;
        match self.words.split_last() {
            Some((name, vms)) if vms.is_empty() != needs_names => Ok((name, vms)),
            _ if needs_names => Err(usage(
                "a VM and a snapshot name are required",
                "use `godwit vm snapshot VM NAME`; `godwit vm snapshots` lists snapshots",
            )),
            _ => Err(usage(
                "VM names cannot be combined with --selector or --all",
                "give only the snapshot's name",
            )),
        }
    }

    fn delete(
        &self,
        session: &mut Session,
        selection: &Selection,
        name: &str,
    ) -> Result<(), CodedError> {
        let (selected, is_group) = (selection.select(session)?, selection.is_group());
        if is_group && !selected.is_empty() {
            self.confirm.ask(&format!(
                "Delete snapshot {name} of {}?",
                selected.summary()
            ))?;
        }
        let is_absent = |session: &Session, vm: &Guest| {
            let error = find(session, &vm.id, name).err()?;
            (error.code() == ErrorCode::NotFound).then(|| format!("has no snapshot {name}"))
        };
        selected.run_unless(session, Purpose::End, is_absent, |session, vm| {
            let snapshot = find(session, vm, name)?;
            if !is_group {
                self.confirm
                    .ask(&format!("Delete snapshot {}?", snapshot.name))?;
            }
            let line = format!("deleted snapshot {}", snapshot.name);
            session.submit(session.client.delete::<Snapshot>(&snapshot.id), &line)
        })
    }
}

/// The right command, if other tools take `word` for a subcommand.
fn habit_hint(vm: &str, word: &str) -> Option<String> {
    Some(match word {
        "list" | "ls" | "info" | "show" | "status" | "current" | "config" => {
            format!("to list snapshots, use `godwit vm snapshots {vm}`")
        }
        "create" | "add" | "new" | "take" => {
            format!("to choose a name, use `godwit vm snapshot {vm} NAME`")
        }
        "delete" | "del" | "rm" | "remove" | "destroy" => {
            format!("to delete a snapshot, use `godwit vm snapshot {vm} NAME --delete`")
        }
        "restore" | "revert" | "rollback" => {
            format!("to return to a snapshot, use `godwit vm rollback {vm} NAME`")
        }
        "help" => "for help, use `godwit vm snapshot --help`".into(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        command: TakeSnapshot,
    }

    #[test]
    fn the_last_word_names_the_snapshot_and_vms_are_selected_in_one_way() {
        let split = |line: &str| {
            let parsed = Line::try_parse_from(["snapshot"].into_iter().chain(line.split(' ')));
            let command = parsed.ok()?.command;
            let (name, vms) = command.split().ok()?;
            Some(format!("{name} of {}", vms.join(",")))
        };
        assert_eq!(split("web --memory db s").unwrap(), "s of web,db");
        assert_eq!(split("-l tier=db s").unwrap(), "s of ");
        for invalid in ["web", "--all web s", "--all", "--all -l a=b s"] {
            assert_eq!(split(invalid), None, "{invalid}");
        }
    }
}
