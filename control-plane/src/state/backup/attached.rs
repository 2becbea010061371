//! Volumes that present a disk of a backup (BAK-43). They have no data of their own, so nothing copies them.

use godwit_proto::cluster::{
    BackupTarget, Guest, GuestTemplate, NewBackupVolume, ObjectRef, Task, Volume, VolumeContent,
};

use crate::state::resource::new_meta;
use crate::state::{Context, Refusal, State, check};

impl State {
    pub(in crate::state) fn create_backup_volume(
        &mut self,
        context: &Context<'_>,
        new: &NewBackupVolume,
    ) -> Result<ObjectRef, Refusal> {
        check::name_in_project("volume name", &new.name)?;
        self.volumes.check_new(new.id, &new.name)?;
        check::volume_size(new.size_bytes)?;
        check::text("backup", &new.disk.backup)?;
        check::text("disk", &new.disk.file)?;
        self.table::<BackupTarget>().want(new.disk.target)?;
        self.pools.want(new.pool)?;
        let volume = Volume {
            id: new.id,
            meta: new_meta(context, &new.name),
            pool: new.pool,
            node: None,
            size_bytes: new.size_bytes,
            growth: None,
            attached: None,
            erasing: false,
            content: Some(VolumeContent { is_blank: false }),
            replication: None,
            holder: None,
            inherited_id: None,
            restored_from: None,
            sharing: Vec::new(),
            backup: Some(Box::new(new.disk.clone())),
        };
        self.create_object(context, volume)
    }

    /// A template without the disks of backups, which a backup of the VM leaves out.
    #[must_use]
    pub fn without_backup_disks(&self, template: &GuestTemplate) -> GuestTemplate {
        let mut template = template.clone();
        template.volumes.retain(|disk| {
            self.volume(disk.volume)
                .is_none_or(|volume| volume.backup.is_none())
        });
        template
    }

    /// Rejects the jobs that would copy or replace all disks of a VM that has the disk of a backup, or a rescue system.
    pub(super) fn check_no_backup_disk(&self, guest: &Guest, task: &Task) -> Result<(), Refusal> {
        let is_unaffected = matches!(
            task,
            Task::Backup { .. }
                | Task::Clone {
                    snapshot: Some(_),
                    ..
                }
        );
        if !is_unaffected {
            crate::state::rescue::check_not_in_rescue(guest)?;
        }
        match is_unaffected
            || self
                .volumes_of(&guest.template)
                .all(|volume| volume.backup.is_none())
        {
            true => Ok(()),
            false => Err(Refusal::guest_state(
                guest,
                "has the disk of a backup attached",
                "remove it with `godwit vm disk remove`",
            )),
        }
    }
}
