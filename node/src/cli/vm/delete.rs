//! `godwit vm delete`.

use clap::Args;
use godwit_proto::api::{Guest, Job, JobState, Snapshot};
use godwit_proto::codes::{CodedError, ErrorCode};
use serde_json::Value;

use super::super::confirm::Confirm;
use super::super::find::Purpose;
use super::super::session::Session;
use super::super::volume::erase;
use super::Name;

/// Delete a stopped VM; its volumes are kept unless --volumes is given
#[derive(Args, Debug)]
pub(super) struct Delete {
    #[command(flatten)]
    guest: Name,
    /// Also delete the VM's volumes and snapshots, and all data on them
    #[arg(long)]
    volumes: bool,
    #[command(flatten)]
    confirm: Confirm,
}

impl Delete {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let named = self.guest.find(session, Purpose::End)?;
        let guest: Guest = session.get(&named)?;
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
        self.confirm.ask(
            &match self.volumes && !(names.is_empty() && also.is_empty()) {
                true => format!(
                    "Delete VM {name} and all data on its volumes {}{also}?",
                    names.join(", ")
                ),
                false => format!("Delete VM {name}?"),
            },
        )?;
        if !snapshots.is_empty() {
            delete_snapshots(session, &guest, &snapshots)?;
        }
        let deleted = match self.volumes {
            true => delete_with_volumes(session, &guest)?,
            false => session.client.delete::<Guest>(&named).raw().wait()?,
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
}

/// A deletion that is rejected must not cost the VM its snapshots. The cluster checks for those last.
fn delete_snapshots(
    session: &Session,
    guest: &Guest,
    snapshots: &[Snapshot],
) -> Result<(), CodedError> {
    let jobs = session.client.list::<Job>().wait()?.items.into_iter();
    let mut jobs = jobs.filter(|job| matches!(job.state, JobState::Queued | JobState::Running));
    if let Some(job) = jobs.find(|job| job.guest.as_ref().is_some_and(|found| found.id == guest.id))
    {
        let text = format!("VM {} is in use by job {}", guest.name, job.name);
        return Err(CodedError::new(ErrorCode::InUse, text)
            .with_fix("wait for it, or cancel it with `godwit job cancel`"));
    }
    match session.client.delete::<Guest>(&guest.id).wait() {
        Err(error)
            if snapshots.iter().any(|snapshot| {
                error
                    .message
                    .contains(&format!("snapshot {}", snapshot.name))
            }) => {}
        other => return Ok(other.map(drop)?),
    }
    Ok(snapshots.iter().try_for_each(|snapshot| {
        session
            .client
            .delete::<Snapshot>(&snapshot.id)
            .wait()
            .map(drop)
    })?)
}

fn snapshots_of(session: &Session, guest: &Guest) -> Result<Vec<Snapshot>, CodedError> {
    match session
        .client
        .list::<Snapshot>()
        .wait()
        .map_err(CodedError::from)
    {
        Ok(page) => Ok(page
            .items
            .into_iter()
            .filter(|snapshot| snapshot.guest.id == guest.id)
            .collect()),
        // The daemon of an earlier release has no such route.
        Err(error) if error.code() == ErrorCode::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

fn delete_with_volumes(session: &mut Session, guest: &Guest) -> Result<Value, CodedError> {
    let deleted = session.client.delete::<Guest>(&guest.id).raw().wait()?;
    for disk in &guest.disks {
        erase(session, &disk.volume.id, &disk.volume.name).map_err(|mut error| {
            error.message = format!(
                "deleted VM {}, but not all of its volumes: {}",
                guest.name, error.message
            );
            error
        })?;
    }
    Ok(deleted)
}
