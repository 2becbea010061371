//! `godwit vm iso`.

use std::path::Path;

use clap::{Args, Subcommand};
use godwit_proto::api::{Disk, Guest, Image, NewDisk, Startup, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::DiskBus;
use godwit_system::random;

use super::eject::Eject;
use super::name::Name;
use super::{disk, new_volumes};
use crate::cli::common::current_project::beside;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::images;

#[derive(Debug, Subcommand)]
pub(super) enum IsoCommand {
    Insert(Insert),
    Eject(Eject),
}

/// Add a CD-ROM drive with a copy of an ISO image to a VM
#[derive(Args, Debug)]
pub(super) struct Insert {
    #[command(flatten)]
    guest: Name,
    /// Image (name or ID; see `godwit image list`), or a file on this machine
    #[arg(value_name = "IMAGE|FILE")]
    iso: String,
    /// Pool for the copy (name or ID) [default: that of the VM's first disk]
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// Controller of the drive; sata needs a stopped VM [default: sata if the VM boots from NVMe, otherwise virtio]
    #[arg(long, value_name = "virtio|sata")]
    bus: Option<DiskBus>,
    #[command(flatten)]
    wait: Wait,
}

impl IsoCommand {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        match self {
            Self::Insert(insert) => insert.run(session),
            Self::Eject(eject) => eject.run(session),
        }
    }
}

impl Insert {
    fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::Use)?;
        let (iso, pool) = (&*self.iso, self.pool.as_deref());
        let (volume, _) = IsoSource { iso, pool }.copy(session, &guest)?;
        let request = NewDisk {
            cdrom: true,
            bus: self.bus,
            ..NewDisk::new(&volume.id)
        };
        let made = Some(&volume);
        disk::attach(session, &guest.id, &request, made, false, self.wait)
    }
}

/// An image, or a file on this machine, and the pool for a VM's copy of it.
pub(super) struct IsoSource<'a> {
    pub(super) iso: &'a str,
    pub(super) pool: Option<&'a str>,
}

impl IsoSource<'_> {
    /// Creates the volume for a CD-ROM drive of `guest`. Also returns how the image boots.
    pub(super) fn copy(
        &self,
        session: &mut Session,
        guest: &Guest,
    ) -> Result<(Volume, Option<Startup>), CodedError> {
        let copy = |session: &mut Session, image: &Image| {
            let content = (Some(image.id.clone()), 0);
            let volume = new_volumes::make_later(session, guest, Disk::CDROM, self.pool, content)?;
            Ok((volume, image.startup))
        };
        if let Some(image) = self.image(session)? {
            return copy(session, &image);
        }
        // Only an image can be uploaded. A name derived from the file may be taken, or wanted later.
        let name = format!("iso-insert-{:08x}", u32::from_le_bytes(random::bytes()?));
        let name = beside(&guest.name, &name);
        let (image, _) = images::import(session, self.iso, Some(&name), false)?;
        let found = session.get::<Image>(&image.id);
        let copied = found.and_then(|image| copy(session, &image));
        if let Err(error) = session.client.delete::<Image>(&image.id).wait() {
            session.warn(&[format!("the temporary image {name} is left: {error}")]);
        }
        copied
    }

    /// The image that is meant, or `None` for a file.
    fn image(&self, session: &Session) -> Result<Option<Image>, CodedError> {
        if self.iso.contains('/') {
            // `PROJECT/NAME` looks like a path. A file takes precedence, and is what an error is about.
            let image = (!Path::new(self.iso).exists()).then(|| session.get::<Image>(self.iso));
            return Ok(image.and_then(Result::ok));
        }
        let is_file = Path::new(self.iso).is_file();
        let purpose = if is_file { Purpose::End } else { Purpose::Use };
        match session.lookup::<Image>(self.iso, purpose) {
            Ok(image) => Ok(Some(image)),
            Err(error) if error.code() != ErrorCode::NotFound => Err(error),
            Err(_) if is_file => Ok(None),
            Err(error) => {
                Err(error.with_fix("use a name from `godwit image list`, or the path of a file"))
            }
        }
    }
}
