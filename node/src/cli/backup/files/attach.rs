//! `godwit backup attach`.

use clap::Args;
use godwit_proto::api::{CreateBackupVolume, Guest, NewDisk, Volume, Written};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::{CodedError, ErrorCode};

use super::super::select::{self, Which};
use super::super::{backups, target};
use super::find_backup;
use crate::cli::common::find::Purpose;
use crate::cli::common::session::Session;
use crate::cli::common::waiting::Wait;
use crate::cli::storage::pool::pool_for;
use crate::cli::vm::attach_disk;

/// Add a disk of a backup to a VM, read-only; blocks are fetched as the guest reads them
///
/// Use it for file systems that `godwit backup extract` cannot read, such as Btrfs, NTFS or LUKS.
#[derive(Args, Debug)]
pub(in super::super) struct Attach {
    /// Backup ID, or the name of a VM for its latest backup
    #[arg(value_name = "BACKUP")]
    vm: String,
    /// VM that gets the disk
    #[arg(long, value_name = "VM")]
    to: String,
    /// Disk in the backup, such as disk1 [default: the first one]
    #[arg(long, value_name = "DISK")]
    disk: Option<String>,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    target: target::Choice,
    #[command(flatten)]
    wait: Wait,
}

impl Attach {
    pub(in super::super) fn run(&self, session: &mut Session) -> Result<(), CodedError> {
        let target = self.target.find(session)?;
        let list = backups(session, &target)?;
        let backup = find_backup(session, &self.which, &list.items, Some(&self.vm))?;
        let guest: Guest = session.lookup(&self.to, Purpose::Use)?;
        let pool = match guest.disks.first() {
            Some(disk) => session.get::<Volume>(&disk.volume.id)?.pool.id,
            None => pool_for(session, None)?.id,
        };
        let is_free = |id: &String| guest.disks.iter().all(|disk| disk.id != *id);
        let id = (0..=guest.disks.len())
            .map(|number| format!("backup{number}"))
            .find(is_free);
        let id = id
            .ok_or_else(|| CodedError::new(ErrorCode::LimitReached, "the VM has too many disks"))?;
        // The same backup can be attached more than once, and a removed disk may have left its volume.
        let suffix = u16::from_le_bytes(godwit_system::random::bytes()?);
        let name = format!("backup-{:.8}-{suffix:04x}", backup.id);
        let request = CreateBackupVolume {
            backup: backup.id.clone(),
            disk: self.disk.clone(),
            name: project_name::join(project_name::project(&guest.name), &name),
            pool,
        };
        let created: Written<Volume> = session
            .client
            .create_backup_volume(&target, &request)
            .wait()?;
        let volume: Volume = session.get(&created.id)?;
        let disk = NewDisk {
            id: Some(id.clone()),
            read_only: true,
            ..NewDisk::new(&volume.id)
        };
        attach_disk(session, &guest.id, &disk, Some(&volume), false, self.wait)?;
        session.say(&format!(
            "disk {id} is {} of {}; remove it with `godwit vm disk remove {} {id} --delete`, which keeps the backup",
            volume.backup.map(|found| found.disk).unwrap_or_default(),
            select::describe(backup),
            guest.name
        ));
        if backup.vm == guest.name {
            session.warn(&["its file systems have the UUIDs of the VM's own, so remove it before the guest reboots".into()]);
        }
        Ok(())
    }
}
