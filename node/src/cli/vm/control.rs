//! `godwit vm reboot`, `reset`, `pause`, `resume` and `rename`.

use clap::Subcommand;
use godwit_client::Subject;
use godwit_proto::api::{Guest, GuestState, OperationStatus};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::name::Name;
use super::selection::Selection;
use super::start::tell_started;
use super::status::state;
use super::stop::grace_of;
use super::watch::{self, LONGEST};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::{Wait, outcome};

#[derive(Debug, Subcommand)]
pub(super) enum ControlCommand {
    /// Shut VMs down gracefully and start them again, which applies their pending changes
    ///
    /// Presses the VM's power button. If the VM is still running after its grace period, it is forced off.
    #[command(alias = "restart")]
    Reboot {
        #[command(flatten)]
        guests: Selection,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        wait: Wait,
    },
    /// Reset VMs immediately, like a reset button; unsaved data is lost, and pending changes stay pending
    Reset {
        #[command(flatten)]
        guests: Selection,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Stop the vCPUs of VMs; they keep their memory, and can still migrate
    #[command(alias = "suspend")]
    Pause {
        #[command(flatten)]
        guests: Selection,
        #[command(flatten)]
        wait: Wait,
    },
    /// Resume paused VMs
    #[command(alias = "unpause")]
    Resume {
        #[command(flatten)]
        guests: Selection,
        #[command(flatten)]
        wait: Wait,
    },
    /// Rename a running or stopped VM; its volumes and existing backups keep their names
    Rename {
        #[command(flatten)]
        guest: Name,
        /// New name: a-z, 0-9 and dashes
        #[arg(value_name = "NAME")]
        new_name: String,
    },
}

impl ControlCommand {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        match self {
            Self::Reboot {
                guests,
                confirm,
                wait,
            } => {
                let selected = guests.select(session)?.confirm(*confirm, "Reboot")?;
                selected.run(session, Purpose::End, |session, guest| {
                    reboot(session, guest, *wait)
                })
            }
            Self::Reset { guests, confirm } => {
                let selected = guests.select(session)?.confirm(*confirm, "Reset")?;
                selected.run(session, Purpose::End, |session, guest| {
                    let written = session.written(session.client.reset_guest(guest))?;
                    let guest = session.object::<Guest>(&written)?;
                    session.done(&guest, &format!("reset VM {}", guest.name))
                })
            }
            Self::Pause { guests, wait } => guests.each(session, Purpose::End, |session, guest| {
                pause(session, guest, true, *wait)
            }),
            Self::Resume { guests, wait } => {
                guests.each(session, Purpose::Use, |session, guest| {
                    pause(session, guest, false, *wait)
                })
            }
            Self::Rename { guest, new_name } => {
                let guest = guest.lookup(session, Purpose::End)?;
                let renamed = session.change(session.client.rename_guest(&guest.id, new_name))?;
                let old = &guest.name;
                if guest.backup.is_some()
                    && project_name::local(old) != project_name::local(new_name)
                {
                    session.say(&format!(
                        "the VM's existing backups keep the name {old}; see `godwit backup list {old}`"
                    ));
                }
                session.done(&renamed, &format!("renamed VM {old} to {new_name}"))
            }
        }
    }
}

fn reboot(session: &mut Session, guest: &str, wait: Wait) -> Result<(), CodedError> {
    let written = session.written(session.client.reboot_guest(guest))?;
    let guest = session.object::<Guest>(&written)?;
    if wait.is_detached() {
        return session.done(&guest, &format!("VM {} is rebooting", guest.name));
    }
    let hint = format!("see `godwit vm show {}`", guest.name);
    let limit = wait.limit(LONGEST + grace_of(&guest));
    let record = session.follow(Subject::Reboot(&guest), limit, &hint)?;
    match (outcome(&record, &hint), record.state) {
        (Ok(()), _) => {}
        // The cluster starts the VM again immediately, and the command succeeds if that works.
        (Err(error), OperationStatus::Failed) => session.say(&format!(
            "the start of VM {} failed: {}",
            guest.name, error.message
        )),
        // The exit code of a start that takes too long.
        (Err(error), _) if record.phase.as_deref() == Some("starting") => {
            return Err(error.with_number(ErrorCode::Busy.exit_code()));
        }
        (Err(error), OperationStatus::Canceled) => {
            return Err(error.causing(format!("VM {} was not rebooted", guest.name)));
        }
        (Err(error), _) => return Err(error),
    }
    tell_started(session, &written, wait)
}

fn pause(session: &Session, guest: &str, is_paused: bool, wait: Wait) -> Result<(), CodedError> {
    let call = match is_paused {
        true => session.client.pause_guest(guest),
        false => session.client.resume_guest(guest),
    };
    let written = session.written(call)?;
    if wait.is_detached() {
        let guest = session.object::<Guest>(&written)?;
        let verb = if is_paused { "pausing" } else { "resuming" };
        return session.done(&guest, &format!("{verb} VM {}", guest.name));
    }
    // Another command may overtake this one, and a stall keeps the VM paused whatever is requested.
    let is_settled = |guest: &Guest| {
        (guest.state == GuestState::Paused) == guest.pause_requested || guest.stall.is_some()
    };
    let guest = watch::guest(session, &written.id, wait.limit(LONGEST), is_settled)?;
    session.done(&guest, &format!("VM {} is {}", guest.name, state(&guest)))
}
