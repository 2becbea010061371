//! `godwit vm disk`.

use std::str::FromStr;

use clap::{ArgGroup, Args, Subcommand};
use godwit_client::{Document, Outcome as Delivery};
use godwit_proto::api::{Disk, Guest, Image, NewDisk, ResizeVolume, Volume, Written};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::DiskBus;
use godwit_system::size::{Size, bytes};
use serde_json::{Value, json};

use super::name::Name;
use super::outcome::Outcome;
use super::{hardware, new_volumes};
use crate::cli::common::confirm::Confirm;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::table::Table;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::volume::erase;

#[derive(Debug, Subcommand)]
pub(super) enum DiskCommand {
    Add(Add),
    #[command(visible_alias = "rm")]
    Remove(Remove),
    Resize(Resize),
    /// List a VM's disks
    #[command(visible_alias = "ls")]
    List(Name),
}

/// Add a new or an existing volume to a VM as a disk
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("content").args(["size", "volume", "image"]).required(true).multiple(true)))]
pub(super) struct Add {
    #[command(flatten)]
    guest: Name,
    /// Create a volume of this size, in bytes or with a K, M, G or T suffix
    #[arg(long, value_name = "SIZE")]
    size: Option<Size>,
    /// Create a volume from this image (name or ID)
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Pool for the new volume (name or ID) [default: that of the VM's first disk]
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// Attach this existing volume (name or ID)
    #[arg(long, value_name = "VOLUME", conflicts_with_all = ["size", "image", "pool"])]
    volume: Option<String>,
    /// ID of the disk [default: disk1, disk2 and so on]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Controller of the disk [default: that of the VM's first disk]
    #[arg(long, value_name = "virtio|scsi|nvme")]
    bus: Option<DiskBus>,
    /// Attach the disk read-only
    #[arg(long)]
    read_only: bool,
    /// Add the disk even if this uses capacity reserved for failover (N+1)
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: Wait,
}

/// Remove a disk from a VM; unmount it in the guest first. Its volume is kept unless --delete is given
#[derive(Args, Debug)]
pub(super) struct Remove {
    #[command(flatten)]
    guest: Name,
    /// ID of the disk, as `godwit vm disk list` shows it
    id: String,
    /// Also delete the volume and all its data, once the VM has released it
    #[arg(long, conflicts_with = "detach")]
    delete: bool,
    /// Remove the boot disk, the UEFI variables or the TPM state of a stopped VM
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    wait: Wait,
}

/// Grow a disk; a running guest sees the new size immediately
#[derive(Args, Debug)]
pub(super) struct Resize {
    #[command(flatten)]
    guest: Name,
    /// ID of the disk, as `godwit vm disk list` shows it
    id: String,
    /// New size, or +SIZE to grow by that much; in bytes or with a K, M, G or T suffix
    #[arg(value_name = "SIZE")]
    size: NewSize,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewSize {
    To(u64),
    By(u64),
}

impl DiskCommand {
    pub(super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        match self {
            Self::Add(add) => add.run(session),
            Self::Remove(remove) => remove.run(session),
            Self::Resize(resize) => resize.run(session),
            Self::List(guest) => list(session, guest),
        }
    }
}

impl Add {
    fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let guest = self.guest.find(session, Purpose::Use)?;
        let request = |volume: &str| NewDisk {
            id: self.id.clone(),
            read_only: self.read_only,
            bus: self.bus,
            ..NewDisk::new(volume)
        };
        let (force, wait) = (self.force, self.wait);
        if let Some(volume) = &self.volume {
            let volume = session.find::<Volume>(volume, Purpose::Use)?;
            return attach(session, &guest, &request(&volume), None, force, wait);
        }
        let guest: Guest = session.get(&guest)?;
        let content = (
            session.find_given::<Image>(self.image.as_deref())?,
            self.size.map_or(0, |size| size.0),
        );
        let made = new_volumes::make_later(session, &guest, "disk", self.pool.as_deref(), content)?;
        let request = request(&made.id);
        attach(session, &guest.id, &request, Some(&made), force, wait)
    }
}

/// Adds a disk, and reports the outcome. `made` is its volume, if this command has created it.
pub(in crate::cli) fn attach(
    session: &mut Session,
    guest: &str,
    request: &NewDisk,
    made: Option<&Volume>,
    force: bool,
    wait: Wait,
) -> Result<(), CodedError> {
    let add = session.client.add_guest_disk(guest, request).force(force);
    let added = add.parse_as::<Document<Written<Value>>>().wait();
    // After any other error the VM may have the volume, or may still get it.
    let is_unused = matches!(&added, Err(error) if error.outcome() != Delivery::Unknown);
    let reported = added.map_err(CodedError::from).and_then(|added| {
        session.warn(&added.warnings);
        let outcome = Outcome::of(session, added.raw().clone(), wait)?;
        // All volumes of a VM are in its project.
        let is_added = |disk: &&Disk| {
            disk.volume.id == request.volume
                || project_name::local(&disk.volume.name) == project_name::local(&request.volume)
        };
        let id = outcome
            .guest
            .disks
            .iter()
            .find(is_added)
            .map(|disk| disk.id.as_str());
        outcome.report_addition(session, if request.cdrom { "CD-ROM" } else { "disk" }, id)
    });
    match made {
        Some(volume) if is_unused => new_volumes::delete(session, std::slice::from_ref(volume)),
        Some(volume) if reported.is_err() => session.say(&format!(
            "the new volume {} is kept; `godwit volume list` shows whether the VM has it",
            volume.name
        )),
        _ => {}
    }
    reported
}

impl Remove {
    fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::End)?;
        let (id, disk) = (self.id.as_str(), find(&guest, &self.id)?);
        let volume = &disk.volume.name;
        if self.delete {
            self.confirm.ask(&format!(
                "Remove disk {id} from VM {}, and delete volume {volume} and all its data?",
                guest.name
            ))?;
        }
        let remove = session.client.remove_guest_device(&guest.id, id);
        let removed = session.change(remove.force(self.force))?;
        let outcome = Outcome::of(session, removed, self.wait)?;
        if guest.node.is_some() && !disk.read_only && !has_agent(session, &guest) {
            session.output.warn(&format!(
                "without a guest agent, Godwit cannot check whether disk {id} is mounted; it should have been unmounted first"
            ));
        }
        let fate = match (outcome.has(id), self.delete) {
            (false, true) => {
                let erased = erase(session, &disk.volume.id, volume);
                erased.map_err(|error| {
                    error.causing(format!("removed disk {id}, but not its volume"))
                })?;
                format!(", and deleted volume {volume}")
            }
            (false, false) => format!("; volume {volume} is kept"),
            (true, true) => format!("; run `godwit volume delete {volume}` once it is"),
            (true, false) => String::new(),
        };
        outcome.report(session, &format!("{}{fate}", outcome.removal("disk", id)))
    }
}

fn has_agent(session: &Session, guest: &Guest) -> bool {
    let agent = session.client.guest_agent(&guest.id);
    guest.guest_agent && agent.wait().is_ok_and(|agent| agent.responding)
}

impl Resize {
    fn run(&self, session: &Session) -> Result<(), CodedError> {
        let guest = self.guest.lookup(session, Purpose::End)?;
        let volume = &find(&guest, &self.id)?.volume.id;
        let size_bytes = match self.size {
            NewSize::To(size) => size,
            NewSize::By(more) => session
                .get::<Volume>(volume)?
                .size_bytes
                .saturating_add(more),
        };
        let resized = session.change(
            session
                .client
                .resize_volume(volume, &ResizeVolume { size_bytes }),
        )?;
        let outcome = Outcome::of_volume(session, resized, &guest.id, self.wait)?;
        let verb = if outcome.is_applying() {
            "resizing"
        } else {
            "resized"
        };
        let line = format!(
            "{verb} disk {} of VM {} to {}",
            self.id,
            guest.name,
            bytes(size_bytes)
        );
        outcome.report(session, &line)
    }
}

fn list(session: &Session, guest: &Name) -> Result<(), CodedError> {
    let guest = guest.lookup(session, Purpose::Use)?;
    let mut table = Table::new(&["ID", "VOLUME", "POOL", "SIZE", "MODE", "SLOT", "STATUS"]);
    let mut items = Vec::new();
    for disk in &guest.disks {
        let volume: Volume = session.get(&disk.volume.id)?;
        let mode = match (disk.cdrom, disk.read_only) {
            (true, _) => "CD-ROM",
            (false, true) => "read-only",
            (false, false) => "read-write",
        };
        let mut item = json!(disk);
        item["size_bytes"] = json!(volume.size_bytes);
        items.push(item);
        table.row(vec![
            disk.id.clone(),
            volume.name,
            volume.pool.name,
            bytes(volume.size_bytes),
            mode.into(),
            disk.slot.map_or_else(String::new, |slot| slot.to_string()),
            hardware::device_status(&guest, &disk.id),
        ]);
    }
    session.done(&json!({"items": items}), &table.to_string())
}

fn find<'a>(guest: &'a Guest, id: &str) -> Result<&'a Disk, CodedError> {
    guest
        .disks
        .iter()
        .find(|disk| disk.id == id)
        .ok_or_else(|| {
            let name = &guest.name;
            CodedError::new(ErrorCode::NotFound, format!("VM {name} has no disk {id:?}"))
                .with_fix(format!("use an ID from `godwit vm disk list {name}`"))
        })
}

impl FromStr for NewSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match text.strip_prefix('+') {
            Some(more) => Self::By(more.parse::<Size>()?.0),
            None => Self::To(text.parse::<Size>()?.0),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_is_absolute_or_added() {
        assert_eq!("2G".parse(), Ok(NewSize::To(2 << 30)));
        assert_eq!("+1M".parse(), Ok(NewSize::By(1 << 20)));
        for text in ["", "+", "-1G", "++1G"] {
            assert!(text.parse::<NewSize>().is_err(), "{text:?}");
        }
    }
}
