//! `godwit vm delete`.

use clap::Args;
use godwit_proto::api::{Guest, Snapshot};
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
        // The deletion of a running VM is rejected, and must not cost it its snapshots.
        if session
            .get::<Guest>(&guest.id)
            .is_ok_and(|now| now.node.is_none() && now.intent == godwit_proto::api::Intent::Stopped)
        {
            for snapshot in &snapshots {
                session.client.delete::<Snapshot>(&snapshot.id).wait()?;
            }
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

pub(in super::super) fn delete_with_volumes(
    session: &mut Session,
    guest: &Guest,
) -> Result<Value, CodedError> {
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
