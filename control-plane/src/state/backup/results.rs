//! What a job that has succeeded changes. One entry turns its volumes into a snapshot or into the disks of a VM.

use godwit_proto::cluster::{
    FailoverPolicy, GuestTemplate, ImageContent, Job, JobResult, NewGuest, ObjectRef, Task,
    VmSnapshot, Volume, limits, project_name,
};
use godwit_proto::id::{SnapshotId, Timestamp, VolumeId};

use crate::state::resource::new_meta;
use crate::state::{Context, Refusal, State};

impl State {
    /// Returns the text of the event. Nothing changes if it fails.
    pub(super) fn apply_result(
        &mut self,
        context: &Context<'_>,
        job: &Job,
        sizes: &[u64],
        image: Option<&ImageContent>,
        result: &mut JobResult,
    ) -> Result<String, Refusal> {
        // The node of a backup has checked this before it made the backup visible.
        if !matches!(job.task, Task::Backup { .. }) {
            self.check_source(job)?;
        }
        self.check_replicated(job)?;
        let taken = result.taken_ms.map_or(context.now, Timestamp::from_millis);
        match &job.task {
            Task::Snapshot {
                guest,
                name,
                description,
                ..
            } => {
                let name = self.check_new_snapshot(self.guests.want(*guest)?, name)?;
                let source = job.source.as_ref().ok_or(Refusal::OperationEnded)?;
                let id = SnapshotId::from_bytes(*job.id.as_bytes());
                self.table::<VmSnapshot>().check_new(id, &name)?;
                let disks = source
                    .template
                    .volumes
                    .iter()
                    .map(|disk| format!("{name}.{}", disk.id));
                let names = disks.chain([format!("{name}..memory")]).collect();
                self.release_volumes(context, job, sizes, names, Some(ObjectRef::Snapshot(id)));
                let mut meta = new_meta(context, &name);
                meta.created = taken;
                let memory = job.volumes.get(source.template.volumes.len()).copied();
                let node = job.node.filter(|_| memory.is_some() && self.has_level_4());
                let snapshot = VmSnapshot {
                    id,
                    meta,
                    guest: *guest,
                    template: with_volumes(&source.template, job),
                    memory,
                    cpu_vendor: node
                        .and_then(|node| Some(self.node(node)?.cpu.features.vendor.clone())),
                    baseline: source.baseline,
                    boot_cpu: (self.guest(*guest).and_then(|vm| vm.boot_cpu))
                        .filter(|_| memory.is_some() && self.has_level_5()),
                    result: result.clone(),
                    description: description.clone(),
                };
                self.put_object(context, snapshot);
                Ok(format!("created snapshot {name}"))
            }
            Task::Rollback { .. } | Task::RestoreInPlace { .. } => {
                self.replace_disks(context, job, sizes, result)
            }
            Task::Clone { new, .. } | Task::Restore { new, .. } => {
                self.create_copy(context, job, sizes, new, result)?;
                if let Task::Restore {
                    details: Some(details),
                    ..
                } = &job.task
                    && let Some(mut guest) = self.guest(new.id).cloned()
                {
                    guest.controls.is_protected = details.is_protected;
                    for (id, original) in job.volumes.iter().zip(&details.originals) {
                        if let Some(mut volume) = self.volume(*id).cloned() {
                            volume.restored_from = original.clone().map(Box::new);
                            self.volumes.put(volume);
                        }
                    }
                    self.put_guest(context, guest);
                }
                Ok(format!(
                    "finished the {} of VM {}",
                    job.task.name(),
                    new.name
                ))
            }
            Task::Backup { guest, target, .. } => {
                self.record_new_backup(context, (*target, *guest, taken), result)?;
                let mut guest = self.guests.want(*guest)?.clone();
                self.note_good_backup(context, job, taken, guest.backups.get_or_insert_default());
                let notes: String = result.notes.iter().flat_map(|note| ["; ", note]).collect();
                let message = format!("backed up VM {}{notes}", guest.meta.name);
                self.put_guest(context, guest);
                Ok(message)
            }
            Task::Template { image: name, .. } => {
                let content = image.ok_or_else(|| Refusal::invalid("result", "lacks the image"))?;
                self.create_template(context, job, name, content)?;
                Ok(format!("finished the template {name}"))
            }
            Task::BootTest(test) => {
                self.guests.want(test.new.id)?;
                Ok(format!(
                    "a backup of VM {} came up in its boot test",
                    test.vm
                ))
            }
            Task::Verify { .. } | Task::Repair { .. } | Task::Prune { .. } => {
                self.expire_backup_records(context, None);
                if let Task::Repair {
                    target,
                    accepts_loss: true,
                } = job.task
                {
                    result.notes.extend(self.acknowledge_lost(context, target));
                }
                let option = match job.task {
                    Task::Repair {
                        accepts_loss: true, ..
                    } => " with --accept-loss",
                    Task::Prune {
                        is_forced: true, ..
                    } => " with --force",
                    _ => "",
                };
                Ok(format!("job {} has succeeded{option}", job.meta.name))
            }
        }
    }

    pub(super) fn create_copy(
        &mut self,
        context: &Context<'_>,
        job: &Job,
        sizes: &[u64],
        new: &NewGuest,
        result: &mut JobResult,
    ) -> Result<(), Refusal> {
        let mut new = NewGuest {
            template: with_volumes(&new.template, job),
            ..new.clone()
        };
        self.guests.check_new(new.id, &new.name)?;
        self.check_template(new.id, &without_disks(&new.template), new.failover)?;
        self.check_nat_addresses(&new.template)?;
        if new.template.volumes.len() != job.volumes.len() {
            return Err(Refusal::invalid("disks", "of the VM have changed"));
        }
        let mut local = job
            .volumes
            .iter()
            .filter_map(|id| self.volume(*id))
            .filter(|volume| volume.node.is_some());
        if new.failover != FailoverPolicy::Never
            && local.any(|volume| self.check_replica_count(volume.pool, 2).is_err())
        {
            new.failover = FailoverPolicy::Never;
            result
                .notes
                .push("failover is off, because only one node has the VM's pool".into());
        }
        let names = (new.template.volumes.iter().enumerate())
            .map(|(index, disk)| new_volume_name(&job.task, &new.name, index, &disk.id))
            .collect();
        self.record_origins(job);
        self.release_volumes(context, job, sizes, names, None);
        // Everything that could reject the VM was checked above.
        self.create_guest(context, &new).map(drop)
    }

    /// Gives the job's volumes their names, sizes, replicas and new holder.
    pub(super) fn release_volumes(
        &mut self,
        context: &Context<'_>,
        job: &Job,
        sizes: &[u64],
        names: Vec<String>,
        holder: Option<ObjectRef>,
    ) {
        let planned = self.planned_volumes(&job.task);
        for (index, ((id, size_bytes), name)) in
            job.volumes.iter().zip(sizes).zip(names).enumerate()
        {
            if holder.is_none()
                && job.is_written
                && let Some(mut found) = self.volume(*id).and_then(Volume::mirrored).cloned()
            {
                self.remove_seeded(&mut found);
                self.put_replication(context, *id, found);
            }
            let Some(volume) = self.volume(*id).cloned() else {
                continue;
            };

            let name = self.free_name(name, *id);
            self.rename_volume(
                context,
                Volume {
                    holder,
                    size_bytes: if job.is_written {
                        volume.size_bytes
                    } else {
                        *size_bytes
                    },
                    ..volume
                },
                name,
            );
            self.raise_replica_count(
                context,
                *id,
                planned.get(index).map_or(1, |planned| planned.replicas),
            );
            if holder.is_none() {
                self.keep_digests(context, *id);
            }
        }
    }

    fn free_name(&self, name: String, id: VolumeId) -> String {
        let (project, local) = project_name::split(&name);
        if self.volumes.by_name(&name).is_none()
            && (local.len() <= limits::MAX_NAME_BYTES || local.contains('.'))
        {
            return name;
        }
        let start = &local[..local.floor_char_boundary(limits::MAX_NAME_BYTES - 37)];
        project_name::join(project, &format!("{start}-{id}"))
    }

    pub(super) fn rename_volume(
        &mut self,
        context: &Context<'_>,
        mut volume: Volume,
        name: String,
    ) {
        self.volumes.remove(volume.id);
        (volume.meta.name, volume.meta.revision) = (name, context.revision);
        self.changed(context, ObjectRef::Volume(volume.id));
        self.volumes.put(volume);
    }
}

/// The name for the volume of a disk that the VM `vm` gets from `task`.
pub(super) fn new_volume_name(task: &Task, vm: &str, index: usize, disk: &str) -> String {
    let details = task.restoration().and_then(|found| found.details);
    details
        .and_then(|details| details.volume_names.get(index)?.clone())
        .unwrap_or_else(|| format!("{vm}-{disk}"))
}

/// The part of a template that can be checked before its volumes exist.
pub(super) fn without_disks(template: &GuestTemplate) -> GuestTemplate {
    let mut rest = GuestTemplate {
        volumes: Vec::new(),
        slots: Default::default(),
        ..template.clone()
    };
    // A TPM is valid only together with its disk.
    rest.hardware.pc.tpm &= !crate::state::check::has_tpm_state(template);
    rest
}

pub(super) fn with_volumes(template: &GuestTemplate, job: &Job) -> GuestTemplate {
    let mut template = template.clone();
    template
        .volumes
        .iter_mut()
        .zip(&job.volumes)
        .for_each(|(disk, volume)| disk.volume = *volume);
    template
}
