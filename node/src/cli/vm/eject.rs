//! `godwit vm eject`, which is also `godwit vm iso eject`.

use clap::Args;
use godwit_proto::api::{Disk, Guest};
use godwit_proto::codes::CodedError;

use super::new_volumes::is_made_for;
use super::outcome::Outcome;
use super::selection::Selection;
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::volume::erase;

/// Remove a VM's CD-ROM drives, and delete the volumes that `vm create --cdrom` or `vm iso insert` created for them
#[derive(Args, Debug)]
pub(super) struct Eject {
    #[command(flatten)]
    guests: Selection,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    wait: Wait,
}

impl Eject {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let already = |_: &Session, guest: &Guest| {
            (!guest.disks.iter().any(|disk| disk.cdrom)).then(|| "has no CD-ROM".to_owned())
        };
        let selected = self
            .guests
            .select(session)?
            .confirm(self.confirm, "Eject the CD-ROMs of")?;
        selected.run_unless(session, Purpose::End, already, |session, guest| {
            self.eject(session, guest)
        })
    }

    fn eject(&self, session: &mut Session, guest: &str) -> Result<(), CodedError> {
        let guest: Guest = session.get(guest)?;
        let ejected = session.change(session.client.eject_guest(&guest.id))?;
        let outcome = Outcome::of(session, ejected, self.wait)?;
        let (mut kept, mut is_ejected) = (Vec::new(), true);
        for disk in guest.disks.iter().filter(|disk| disk.cdrom) {
            let (volume, is_attached) = (&disk.volume, outcome.has(&disk.id));
            is_ejected &= !is_attached;
            // A volume of another name may be somebody else's, for more than this VM.
            if !is_attached && is_made_for(&volume.name, &guest.name, Disk::CDROM) {
                erase(session, &volume.id, &volume.name)?;
            } else {
                kept.push(volume.name.as_str());
            }
        }
        let mut line = match is_ejected {
            true => format!("ejected the CD-ROM from VM {}", guest.name),
            false => format!("the CD-ROM of VM {} is not ejected yet", guest.name),
        };
        if !kept.is_empty() {
            line += &format!("; its volumes are kept: {}", kept.join(", "));
        }
        outcome.report(session, &line)
    }
}
