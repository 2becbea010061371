//! `godwit vm eject`.

use clap::Args;
use godwit_proto::api::{Disk, Guest};
use godwit_proto::codes::CodedError;

use super::super::find::Purpose;
use super::super::session::Session;
use super::super::volume::erase;
use super::Name;
use super::new_volumes::is_made_for;

/// Eject the ISO images from a stopped VM, and delete the volumes that `vm create --cdrom` created for them
#[derive(Args, Debug)]
pub(super) struct Eject {
    #[command(flatten)]
    guest: Name,
}

impl Eject {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let named = self.guest.find(session, Purpose::End)?;
        let guest: Guest = session.get(&named)?;
        let ejected = session.client.eject_guest(&named).raw().wait()?;
        // A volume of another name was made by somebody else, for more than this guest perhaps.
        let (made, others): (Vec<_>, Vec<_>) = guest
            .disks
            .iter()
            .filter(|disk| disk.cdrom)
            .map(|disk| &disk.volume)
            .partition(|volume| is_made_for(&volume.name, &guest.name, Disk::CDROM));
        for volume in made {
            erase(session, &volume.id, &volume.name)?;
        }
        let mut line = format!("ejected the CD-ROM from VM {}", guest.name);
        if !others.is_empty() {
            let names: Vec<_> = others.iter().map(|volume| &*volume.name).collect();
            line += &format!("; its volumes are kept: {}", names.join(", "));
        }
        session.done(&ejected, &line)
    }
}
