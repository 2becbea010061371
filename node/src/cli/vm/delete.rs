//! `godwit vm delete`.

use clap::Args;
use godwit_client::StopMode;
use godwit_proto::api::{Guest, Intent, Job, JobState, Snapshot};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use super::selection::Selection;
use super::watch::{self, LONGEST};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::error::prefixed;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::storage::volume::erase;

/// Delete stopped VMs; their volumes are kept unless --volumes is given
#[derive(Args, Debug)]
pub(super) struct Delete {
    #[command(flatten)]
    guests: Selection,
    /// Also delete the VM's volumes and snapshots, and all data on them
    #[arg(long)]
    volumes: bool,
    /// Force a running VM off first; this does not override delete protection
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Delete {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let selected = self.guests.select(session)?;
        if self.guests.is_group() && !selected.is_empty() {
            let verb = if self.force {
                "Force off and delete"
            } else {
                "Delete"
            };
            let data = if self.volumes {
                ", with all volumes and snapshots and the data on them"
            } else {
                ""
            };
            self.confirm
                .ask(&format!("{verb} {}{data}?", selected.summary()))?;
        }
        selected.run(session, Purpose::End, |session, guest| {
            self.delete(session, guest)
        })
    }

    fn delete(&self, session: &mut Session, guest: &str) -> Result<(), CodedError> {
        let mut guest: Guest = session.get(guest)?;
        check_unprotected(&guest)?;
        // The rescue system's CD-ROM is not the VM's own.
        guest.disks.drain(..usize::from(guest.rescue));
        let name = &guest.name;
        let names: Vec<_> = guest
            .disks
            .iter()
            .map(|disk| disk.volume.name.as_str())
            .collect();
        let snapshots = match self.volumes {
            true => snapshots_of(session, &guest)?,
            false => Vec::new(),
        };
        let also = match snapshots.len() {
            0 => String::new(),
            count => format!(", and its snapshots ({count})"),
        };
        let yes = self.confirm.yes || self.guests.is_group();
        Confirm { yes }.ask(
            &match self.volumes && !(names.is_empty() && also.is_empty()) {
                true => format!(
                    "Delete VM {name} and all data on its volumes {}{also}?",
                    names.join(", ")
                ),
                false => format!("Delete VM {name}?"),
            },
        )?;
        if self.force {
            self.force_off(session, &guest.id)?;
        }
        if !snapshots.is_empty() {
            delete_snapshots(session, &guest, &snapshots)?;
        }
        let deleted = match self.volumes {
            true => delete_with_volumes(session, &guest)?,
            false => session.client.delete::<Guest>(&guest.id).raw().wait()?,
        };
        let line = match (names.join(", "), self.volumes) {
            (none, _) if none.is_empty() => format!("deleted VM {name}"),
            (names, true) => format!("deleted VM {name} and its volumes: {names}"),
            (names, false) => format!(
                "deleted VM {name}; its volumes are kept (remove them with `godwit volume delete`): {names}"
            ),
        };
        session.done(&deleted, &line)
    }

    /// A VM whose deletion is going to be rejected must keep running.
    fn force_off(&self, session: &Session, id: &str) -> Result<(), CodedError> {
        // The prompt may have been open for a long time.
        let guest = session.client.show::<Guest>(id).wait()?;
        if guest.intent == Intent::Stopped && guest.node.is_none() {
            return Ok(());
        }
        check_unprotected(&guest)?;
        check_no_job(session, &guest)?;
        if !self.volumes && !snapshots_of(session, &guest)?.is_empty() {
            let text = format!("VM {} has snapshots", guest.name);
            return Err(CodedError::new(ErrorCode::InUse, text)
                .with_fix("delete them first, or add --volumes"));
        }
        match session.client.stop_guest(id, StopMode::Force).wait() {
            // It has stopped by itself.
            Err(error) if error.is_rejected_with(ErrorCode::WrongState) => Ok(()),
            Err(error) => Err(error.into()),
            Ok(_) => watch::guest(session, id, LONGEST, |guest| guest.node.is_none()).map(drop),
        }
    }
}

/// The cluster checks this too, but only after the steps that prepare a deletion.
fn check_unprotected(guest: &Guest) -> Result<(), CodedError> {
    if guest.delete_protection {
        let name = &guest.name;
        let text = format!("VM {name} is protected against deletion");
        return Err(
            CodedError::new(ErrorCode::WrongState, text).with_fix(format!(
                "turn that off with `godwit vm set {name} --protect off`"
            )),
        );
    }
    Ok(())
}

fn check_no_job(session: &Session, guest: &Guest) -> Result<(), CodedError> {
    let jobs = session.client.list::<Job>().wait()?.items.into_iter();
    let mut jobs = jobs.filter(|job| matches!(job.state, JobState::Queued | JobState::Running));
    if let Some(job) = jobs.find(|job| job.guest.as_ref().is_some_and(|found| found.id == guest.id))
    {
        let text = format!("VM {} is in use by job {}", guest.name, job.name);
        return Err(CodedError::new(ErrorCode::InUse, text)
            .with_fix("wait for it, or cancel it with `godwit job cancel`"));
    }
    Ok(())
}

/// A deletion that is rejected must not cost the VM its snapshots. The cluster checks for those last.
fn delete_snapshots(
    session: &Session,
    guest: &Guest,
    snapshots: &[Snapshot],
) -> Result<(), CodedError> {
    check_no_job(session, guest)?;
    match session.client.delete::<Guest>(&guest.id).wait() {
        Err(error)
            if snapshots.iter().any(|snapshot| {
                error
                    .message
                    .contains(&format!("snapshot {}", snapshot.name))
            }) => {}
        other => return Ok(other.map(drop)?),
    }
    for snapshot in snapshots {
        session.client.delete::<Snapshot>(&snapshot.id).wait()?;
    }
    Ok(())
}

fn snapshots_of(session: &Session, guest: &Guest) -> Result<Vec<Snapshot>, CodedError> {
    let mut snapshots = session.client.list::<Snapshot>().wait()?.items;
    snapshots.retain(|snapshot| snapshot.guest.id == guest.id);
    Ok(snapshots)
}

fn delete_with_volumes(session: &mut Session, guest: &Guest) -> Result<Value, CodedError> {
    let deleted = session.client.delete::<Guest>(&guest.id).raw().wait()?;
    let context = format!("deleted VM {}, but not all of its volumes", guest.name);
    for disk in &guest.disks {
        let erased = erase(session, &disk.volume.id, &disk.volume.name);
        erased.map_err(|error| prefixed(&context, error))?;
    }
    Ok(deleted)
}
