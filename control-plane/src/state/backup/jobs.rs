//! The life of a job. The log has its volumes before they are written, so a failure never leaves a file behind (BAK-04).

use godwit_proto::cluster::{
    BackupTarget, CopyDamage, EventKind, ImageContent, Job, JobPhase, JobResult, ObjectRef, Owner,
    PlannedVolume, PoolKind, Replication, Restoration, RestoreDetails, Task, Tracking, VmSnapshot,
    Volume, VolumeContent, VolumeDamage, limits, project_name,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, NodeId, VolumeId};

use super::{JobPlace, derive_id, volume_of_attempt};
use crate::state::resource::new_meta;
use crate::state::{Context, Refusal, State, VmAction, check, check_new_guest, truncate_error};

const MAX_ATTEMPTS: u32 = 5;
const MAX_NOTES: usize = 16;
/// What a volume with a VM's memory has in addition, for the digests and the device state.
const MEMORY_TRAILER_BYTES: u64 = 32 << 20;

impl State {
    /// The jobs that are queued or running.
    pub fn unfinished_jobs(&self) -> impl Iterator<Item = &Job> {
        self.objects::<Job>().filter(|job| !job.phase.is_finished())
    }

    pub(super) fn create_job(
        &mut self,
        context: &Context<'_>,
        id: JobId,
        task: &Task,
    ) -> Result<ObjectRef, Refusal> {
        self.check_task(task)?;
        if let JobPlace::Nowhere(reason) = self.place_of_task(id, task) {
            return Err(Refusal::Unavailable {
                task: task.name(),
                reason,
            });
        }
        self.queue_job(context, id, task.clone())
    }

    fn check_task(&self, task: &Task) -> Result<(), Refusal> {
        let guest = task
            .guest()
            .map(|guest| self.guests.want(guest))
            .transpose()?;
        guest.map_or(Ok(()), |guest| self.check_not_test_vm(guest.id))?;
        task.target()
            .map(|target| self.table::<BackupTarget>().want(target))
            .transpose()?;
        let snapshot = task
            .snapshot()
            .map(|snapshot| self.table::<VmSnapshot>().want(snapshot))
            .transpose()?;
        if snapshot.is_some_and(|snapshot| Some(snapshot.guest) != task.guest()) {
            return Err(Refusal::invalid("snapshot", "belongs to another VM"));
        }
        if let Some(new) = task.new_guest() {
            check_new_guest(new).map_err(|error| {
                Refusal::invalid("the new VM", format!("is invalid: {}", error.message))
            })?;
            self.guests.check_new(new.id, &new.name)?;
        }
        let is_same = |other: &Task| match (task, other) {
            (
                Task::Snapshot { guest, name, .. },
                Task::Snapshot {
                    guest: other,
                    name: taken,
                    ..
                },
            ) => (guest, name) == (other, taken),
            _ => task
                .new_guest()
                .zip(other.new_guest())
                .is_some_and(|(new, other)| new.name == other.name),
        };
        if let Some(job) = self.unfinished_jobs().find(|job| is_same(&job.task)) {
            let name = task
                .new_guest()
                .map(|new| &new.name)
                .or(guest.map(|guest| &guest.meta.name));
            return Err(Refusal::InUse {
                object: format!("VM {}", name.cloned().unwrap_or_default()),
                user: format!("job {}", job.meta.name),
            });
        }
        if let Some((guest, (action, _))) = guest.zip(VmAction::of_task(task)) {
            self.check_conflicts(guest, action)?;
        }
        self.check_replaceable(task)?;
        guest.map_or(Ok(()), |guest| self.check_no_backup_disk(guest, task))?;
        match (task, guest) {
            (
                Task::Snapshot {
                    name,
                    memory,
                    description,
                    ..
                },
                Some(guest),
            ) => {
                let refuse = |found, fix| Err(Refusal::guest_state(guest, found, fix));
                self.check_new_snapshot(guest, name)?;
                check::text("description", description)?;
                if guest.template.volumes.is_empty() {
                    return refuse(
                        "has no disks",
                        "a snapshot is stored in the pools of the VM's disks",
                    );
                }
                if *memory && guest.ownership.owner == Owner::Nobody {
                    return refuse(
                        "is not running",
                        "start it, or take the snapshot without memory",
                    );
                }
            }
            (Task::Template { disk, image, .. }, Some(guest)) => {
                self.check_new_template(guest, disk, image)?;
            }
            (Task::RestoreInPlace { restore, .. }, Some(guest)) => {
                self.check_restore_in_place(guest, restore)?;
            }
            (Task::BootTest(test), _) => super::boot_tests::check_parameters(test)?,
            (Task::Verify { vm, backup, .. }, _) => vm
                .iter()
                .chain(backup)
                .try_for_each(|text| check::text("backup", text))?,
            _ => {}
        }
        let owner = task.new_guest().map(|new| &new.name);
        let owner = owner.or(guest.map(|guest| &guest.meta.name));
        (task.restoration().zip(owner))
            .map_or(Ok(()), |(found, vm)| self.check_restoration(found, vm))
    }

    fn check_restoration(
        &self,
        Restoration {
            backup,
            template,
            disks,
            details,
            ..
        }: Restoration<'_>,
        vm: &str,
    ) -> Result<(), Refusal> {
        details.map_or(Ok(()), |details| check_details(details, disks.len(), vm))?;
        check::text("backup", backup)?;
        if disks.len() != template.volumes.len() {
            return Err(Refusal::invalid("disks", "must match those of the VM"));
        }
        for disk in disks {
            if self.pools.want(disk.pool)?.kind == PoolKind::Local {
                self.check_replica_count(disk.pool, disk.replicas)?;
            }
            check::volume_size(disk.size_bytes)?;
        }
        Ok(())
    }

    pub(super) fn queue_job(
        &mut self,
        context: &Context<'_>,
        id: JobId,
        task: Task,
    ) -> Result<ObjectRef, Refusal> {
        let subject = match (&task, task.new_guest(), task.guest(), task.target()) {
            (Task::Template { image, .. }, ..) => Some(image),
            (Task::BootTest(test), ..) => Some(&test.vm),
            (_, Some(new), ..) => Some(&new.name),
            (_, _, Some(guest), _) => self.guest(guest).map(|guest| &guest.meta.name),
            (.., target) => {
                target.and_then(|target| Some(&self.object::<BackupTarget>(target)?.meta.name))
            }
        };
        let (project, subject) = project_name::split(subject.map_or("", String::as_str));
        let meta = new_meta(
            context,
            &project_name::join(project, &format!("{}-{subject}", task.name())),
        );
        self.table::<Job>().check_new(id, &meta.name)?;
        let job = Job {
            id,
            meta,
            task,
            phase: JobPhase::Queued,
            attempt: 0,
            node: None,
            since: context.now,
            source: None,
            volumes: Vec::new(),
            is_written: false,
            stopped_by: None,
        };
        Ok(self.put_job(context, job))
    }

    pub(super) fn begin_job(
        &mut self,
        context: &Context<'_>,
        id: JobId,
        node: NodeId,
    ) -> Result<ObjectRef, Refusal> {
        let mut job = self.want_attempt(id, None)?;
        if job.phase != JobPhase::Queued || self.place_of(&job) != JobPlace::On(node) {
            return Err(Refusal::Unavailable {
                task: job.task.name(),
                reason: "it is not this node's turn".into(),
            });
        }
        // A refusal would leave it in the queue forever.
        let guest = job.task.guest().and_then(|guest| self.guest(guest));
        let has_disks = guest.map_or(Ok(()), |guest| self.check_no_backup_disk(guest, &job.task));
        if let Err(refusal) = has_disks.and_then(|()| self.check_quota_of_job(&job)) {
            return Ok(self.fail_job(context, job, refusal.to_coded_error(), false));
        }
        let planned = self.planned_volumes(&job.task);
        if self.volumes.len() + planned.len() > limits::MAX_VOLUMES {
            return Err(Refusal::Limit {
                what: "volumes",
                max: limits::MAX_VOLUMES,
            });
        }
        (job.phase, job.node, job.attempt) = (JobPhase::Running, Some(node), job.attempt + 1);
        let guest = job
            .task
            .source_guest()
            .and_then(|guest| self.guest(guest))
            .cloned();
        job.source = guest
            .as_ref()
            .and_then(|guest| self.source_of(guest))
            .map(Box::new);
        if let (Task::Backup { full, .. }, Some(mut guest), Some(source)) =
            (&job.task, guest, &job.source)
        {
            let tracking = &mut guest.backups.get_or_insert_default().tracking;
            // The user asks for a full read after a change that nothing has recorded. Earlier backups lack it, in every target.
            if tracking.is_none() || *full {
                let chain = JobId::from_bytes(derive_id(&[
                    id.as_bytes(),
                    &context.revision.get().to_be_bytes(),
                ]));
                *tracking = Some(Tracking {
                    chain,
                    complete_from: source.epoch,
                    runs: Vec::new(),
                });
                self.put_guest(context, guest);
            }
        }
        for (index, planned) in (0..).zip(planned) {
            let volume = volume_of_attempt(&job, index);
            let home = self
                .pool(planned.pool)
                .filter(|pool| pool.kind == PoolKind::Local)
                .map(|_| node);
            self.volumes.put(Volume {
                id: volume,
                // Users cannot take a name with a dot.
                meta: new_meta(
                    context,
                    &project_name::join(
                        project_name::project(&job.meta.name),
                        &format!("job.{volume}"),
                    ),
                ),
                pool: planned.pool,
                node: home,
                size_bytes: planned.size_bytes,
                attached: None,
                growth: None,
                erasing: false,
                content: Some(VolumeContent { is_blank: false }),
                replication: home
                    .map(|node| Box::new(Replication::new(node, planned.pool, 1, context.now))),
                holder: Some(ObjectRef::Job(id)),
                inherited_id: None,
                restored_from: None,
                backup: None,
                sharing: Vec::new(),
            });
            self.changed(context, ObjectRef::Volume(volume));
            job.volumes.push(volume);
        }
        Ok(self.put_job(context, job))
    }

    /// The volumes that a task creates, in the order of its disks.
    #[must_use]
    pub fn planned_volumes(&self, task: &Task) -> Vec<PlannedVolume> {
        let copy = |volume: &Volume| PlannedVolume {
            pool: volume.pool,
            // A copy gets the length of the file, which an abandoned resize may have extended.
            size_bytes: volume.reserved_bytes(),
            data_bytes: 0,
            replicas: volume.replication.as_ref().map_or(1, |found| found.wanted),
        };
        let mut planned: Vec<_> = self.volumes_read_by(task).into_iter().map(copy).collect();
        match task {
            Task::Backup { .. } | Task::Template { .. } => planned.clear(),
            Task::Restore { disks, .. } => planned.clone_from(disks),
            Task::BootTest(test) => planned.clone_from(&test.disks),
            Task::RestoreInPlace { restore, .. } => planned.clone_from(&restore.disks),
            Task::Snapshot {
                guest,
                memory: true,
                ..
            } => {
                let size_bytes = self
                    .guest(*guest)
                    .map_or(0, |guest| guest.template.memory_file_bytes())
                    + MEMORY_TRAILER_BYTES;
                planned.extend(planned.first().map(|first| PlannedVolume {
                    size_bytes,
                    ..*first
                }));
            }
            _ => {}
        }
        planned
    }

    pub(super) fn finish_job(
        &mut self,
        context: &Context<'_>,
        (id, attempt): (JobId, u32),
        sizes: &[u64],
        image: Option<&ImageContent>,
        result: &JobResult,
    ) -> Result<ObjectRef, Refusal> {
        let mut job = self.want_attempt(id, Some(attempt))?;
        if job.phase != JobPhase::Running
            || sizes.len() != job.volumes.len()
            || result.notes.len() > MAX_NOTES
            || result.lost.len() > job.volumes.len()
        {
            return Err(Refusal::invalid("result", "does not fit the job"));
        }
        check::volume_sizes(sizes)?;
        result
            .notes
            .iter()
            .chain(&result.backup)
            .try_for_each(|text| check::text("result", text))?;
        let mut result = JobResult {
            resumes: None,
            ..result.clone()
        };
        result.notes.extend(self.replica_warnings(&job));
        result.notes.extend(self.target_warning(&job));
        let mut damage = self.inherited_damage(&job);
        damage.extend(
            result
                .lost
                .iter()
                .filter_map(|(index, CopyDamage { offset, bytes })| {
                    let found = VolumeDamage {
                        bytes: *bytes,
                        offset: *offset,
                        found: context.now,
                    };
                    Some((*job.volumes.get(*index as usize)?, found))
                }),
        );
        let message = self.apply_result(context, &job, sizes, image, &mut result)?;
        self.mark_damaged(context, damage);
        if let Some(details) = job.task.restoration().and_then(|found| found.details) {
            let warnings = details.warnings.iter();
            result
                .notes
                .extend(warnings.map(|text| format!("warning: {text}")));
        }
        (job.phase, job.source) = (JobPhase::Succeeded(Box::new(result)), None);
        let subject = job
            .task
            .guest()
            .map_or(ObjectRef::Job(id), ObjectRef::Guest);
        self.happened(context, subject, EventKind::Operation, message);
        Ok(self.put_job(context, job))
    }

    pub(super) fn fail_job(
        &mut self,
        context: &Context<'_>,
        mut job: Job,
        error: CodedError,
        is_transient: bool,
    ) -> ObjectRef {
        for volume in std::mem::take(&mut job.volumes) {
            self.discard_volume(context, volume);
        }
        let error = truncate_error(error);
        // Another attempt would show a later moment than the one that the user has asked for, or find the test's VM.
        // A VM whose disks were not replaced must not be stopped again later.
        let may_repeat = !matches!(
            job.task,
            Task::Snapshot { .. }
                | Task::Clone { .. }
                | Task::Rollback { .. }
                | Task::RestoreInPlace { .. }
                | Task::Template { .. }
                | Task::BootTest(_)
        );
        let (object, name) = (ObjectRef::Job(job.id), &job.meta.name);
        job.source = None;
        if is_transient
            && may_repeat
            && job.phase == JobPhase::Running
            && job.attempt < MAX_ATTEMPTS
        {
            self.updated(
                context,
                object,
                format!("job {name} starts again: {}", error.message),
            );
            job.phase = JobPhase::Queued;
            return self.put_job(context, job);
        }
        match job.task {
            Task::Backup { guest, target, .. } => {
                self.note_failed_backup(context, guest, target, &error.to_string());
            }
            _ => self.happened(
                context,
                object,
                EventKind::Failed,
                format!("job {name} failed: {error}"),
            ),
        }
        self.undo_rollback_stop(context, &job);
        job.phase = JobPhase::Failed(Box::new(error));
        self.put_job(context, job)
    }

    /// Cancels the jobs of a VM that is being deleted, unless it has snapshots.
    pub(in crate::state) fn release_from_jobs(
        &mut self,
        context: &Context<'_>,
        guest: GuestId,
    ) -> Result<(), Refusal> {
        if let Some(snapshot) = self.snapshots_of(guest).next() {
            return Err(self.in_use(
                ObjectRef::Guest(guest),
                format!("snapshot {}", snapshot.meta.name),
            ));
        }
        let jobs: Vec<Job> = self.jobs_of(guest).cloned().collect();
        for job in jobs {
            self.fail_job(
                context,
                job,
                CodedError::new(ErrorCode::Cancelled, "the VM was deleted"),
                false,
            );
        }
        Ok(())
    }

    /// Turns the volumes of a job into ordinary ones, unless they are only for a test.
    pub(in crate::state) fn keep_volumes_of(&mut self, context: &Context<'_>, id: JobId) {
        let job = self
            .object::<Job>(id)
            .filter(|job| !matches!(job.task, Task::BootTest(_)));
        let Some(mut job) = job.cloned() else {
            return;
        };
        for id in std::mem::take(&mut job.volumes) {
            if let Some(volume) = self.volume(id).cloned() {
                self.volumes.put(Volume {
                    holder: None,
                    ..volume
                });
            }
        }
        self.put_job(context, job);
    }

    /// An unfinished job, which must be at `attempt` if that is given.
    pub(super) fn want_attempt(&self, id: JobId, attempt: Option<u32>) -> Result<Job, Refusal> {
        let job = self.table::<Job>().want(id)?;
        match job.phase.is_finished() || attempt.is_some_and(|attempt| attempt != job.attempt) {
            true => Err(Refusal::OperationEnded),
            false => Ok(job.clone()),
        }
    }

    pub(super) fn put_job(&mut self, context: &Context<'_>, mut job: Job) -> ObjectRef {
        (job.meta.revision, job.since) = (context.revision, context.now);
        let (id, is_finished) = (job.id, job.phase.is_finished());
        let (object, has_test_vm) = (ObjectRef::Job(id), self.test_vm_of(&job).is_some());
        self.index.set_job(&job);
        self.put_object(context, job);
        if is_finished && has_test_vm {
            // If it still runs, the leader stops and deletes it.
            let _ = self.delete_test_vm(context, id);
        }
        let finished = || self.objects::<Job>().filter(|job| job.phase.is_finished());
        if is_finished && finished().count() > limits::MAX_FINISHED_JOBS {
            let mut jobs = Vec::from_iter(finished().filter(|job| self.test_vm_of(job).is_none()));
            // Sorted first, because each check for an unresolved failure reads all jobs.
            jobs.sort_by_key(|job| job.meta.revision);
            let resolved = jobs.iter().find(|job| !self.is_unresolved_failure(job));
            if let Some(oldest) = resolved.or(jobs.first()).map(|job| job.id) {
                self.table_mut::<Job>().remove(oldest);
                self.deleted(context, ObjectRef::Job(oldest));
            }
        }
        object
    }

    /// Takes a volume from its job, snapshot or VM, and has its files deleted.
    pub(in crate::state) fn discard_volume(&mut self, context: &Context<'_>, id: VolumeId) {
        if let Some(volume) = self.volume(id).cloned() {
            self.volumes.put(Volume {
                holder: None,
                attached: None,
                ..volume
            });
            // It exists, and nothing uses it.
            let _ = self.erase_volume(context, id);
        }
    }
}

/// Checks the details of a restore of `disks` disks as the VM with the name `vm`.
fn check_details(details: &RestoreDetails, disks: usize, vm: &str) -> Result<(), Refusal> {
    if details.warnings.len() > RestoreDetails::MAX_WARNINGS
        || details.damage.len() > disks
        || details.originals.len() > disks
        || details.volume_names.len() > disks
    {
        return Err(Refusal::invalid("details", "do not fit the restore"));
    }
    details
        .warnings
        .iter()
        .try_for_each(|text| check::text("warning", text))?;
    for original in details.originals.iter().flatten() {
        check::text("volume name", &original.name)?;
    }
    for name in details.volume_names.iter().flatten() {
        check::name_in_project("volume name", name)?;
        if project_name::project(name) != project_name::project(vm) {
            return Err(Refusal::invalid(
                "volume name",
                "must be in the VM's project",
            ));
        }
    }
    Ok(())
}
