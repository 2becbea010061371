//! `godwit vm delete`.

use clap::Args;
use godwit_proto::api::Guest;
use godwit_proto::codes::CodedError;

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
    /// Also delete the VM's volumes and all data on them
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
        self.confirm.ask(&match self.volumes && !names.is_empty() {
            true => format!(
                "Delete VM {name} and all data on its volumes {}?",
                names.join(", ")
            ),
            false => format!("Delete VM {name}?"),
        })?;
        let deleted = session.client.delete::<Guest>(&named).raw().wait()?;
        if self.volumes {
            for disk in &guest.disks {
                let erased = erase(session, &disk.volume.id, &disk.volume.name);
                erased.map_err(|mut error| {
                    error.message = format!(
                        "deleted VM {name}, but not all of its volumes: {}",
                        error.message
                    );
                    error
                })?;
            }
        }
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
