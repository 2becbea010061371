//! What projects use, and whether a command fits their quotas.
//!
//! A pending change and an unfinished job count from the moment they are accepted. What a job copies can grow while it waits, so
//! it is checked again before it takes any space.

use godwit_proto::cluster::{
    BackupCommand, Command, FailoverPolicy, Guest, GuestCommand, GuestControl, GuestTemplate,
    ImageCommand, Job, NewGuest, Object, ObjectRef, Project, Quota, Resources, Task, Volume,
    project_name,
};
use godwit_proto::id::GuestId;

use crate::state::{Refusal, State, check};

const MIB: u64 = 1 << 20;
/// The most images, and unfinished jobs, that members can create in their project.
const MAX_IMAGES: usize = 256;
const MAX_JOBS: usize = 256;

impl State {
    /// What counts against the quota of a project.
    #[must_use]
    pub fn used_by(&self, project: &str) -> Resources {
        let guests = self.guests.in_project(project).map(of_guest);
        // The volumes of a job are part of what the job has reserved.
        let volumes = self.volumes.in_project(project).filter(|volume| {
            !matches!(volume.holder, Some(ObjectRef::Job(_))) && volume.backup.is_none()
        });
        let sizes = volumes.map(Volume::reserved_bytes).chain(
            self.images
                .in_project(project)
                .map(|image| image.size_bytes),
        );
        let jobs = self
            .unfinished_jobs()
            .filter(|job| job.project() == Some(project));
        let jobs = jobs.map(|job| self.reserved_by(&job.task));
        guests
            .chain(sizes.map(Resources::disk))
            .chain(jobs)
            .fold(Resources::default(), Resources::plus)
    }

    /// Checks that the project of the object `name` exists, and can have `more`. Only what grows is checked, so a project
    /// that is above a lowered quota can still shrink.
    ///
    /// # Errors
    /// The project does not exist, or would exceed its quota.
    pub fn check_quota(&self, name: &str, more: Resources) -> Result<(), Refusal> {
        self.check_quota_without(name, more, 0)
    }

    /// Checks that a job which copies a VM as it is now can begin. Other jobs keep the size with which they were accepted.
    pub(in crate::state) fn check_quota_of_job(&self, job: &Job) -> Result<(), Refusal> {
        let copies_vm = job.task.source_guest().is_some();
        match self.reserved_by(&job.task).disk_bytes {
            bytes if bytes > 0 && copies_vm => {
                self.check_quota_without(&job.meta.name, Resources::disk(bytes), bytes)
            }
            _ => Ok(()),
        }
    }

    /// `reserved_bytes` of the project's disk space are part of `more` already.
    fn check_quota_without(
        &self,
        name: &str,
        more: Resources,
        reserved_bytes: u64,
    ) -> Result<(), Refusal> {
        let project = project_name::project(name);
        self.want_project(project)?;
        let quota = self
            .object_named::<Project>(project)
            .map(|project| project.quota);
        let Some(quota) = quota.filter(|quota| *quota != Quota::default()) else {
            return Ok(());
        };
        let used = self.used_by(project);
        for (what, unit, limit, used, more) in [
            ("VMs", 1, quota.vms, used.vms, more.vms),
            ("vCPUs", 1, quota.vcpus, used.vcpus, more.vcpus),
            (
                "MiB of memory",
                MIB,
                quota.memory_bytes,
                used.memory_bytes,
                more.memory_bytes,
            ),
            (
                "MiB of disk space",
                MIB,
                quota.disk_bytes,
                used.disk_bytes.saturating_sub(reserved_bytes),
                more.disk_bytes,
            ),
        ] {
            if let Some(limit) =
                limit.filter(|limit| more > 0 && used.saturating_add(more) > *limit)
            {
                let (used, limit, more) = (used.div_ceil(unit), limit / unit, more.div_ceil(unit));
                return Err(Refusal::Quota {
                    project: project.into(),
                    what,
                    used,
                    limit,
                    more,
                });
            }
        }
        Ok(())
    }

    /// Volumes are checked where they are created and grown, which the API also does before it writes their files.
    pub(super) fn check_quota_of(&self, command: &Command) -> Result<(), Refusal> {
        match command {
            Command::Guest(GuestCommand::Create(new)) => self.check_quota(&new.name, of_new(new)),
            Command::Guest(GuestCommand::Tune { guest, tuning, .. }) if tuning.wants_standby => {
                self.check_new_standby(self.guest(*guest).filter(|vm| !vm.tuning.wants_standby))
            }
            Command::Guest(GuestCommand::SetPolicy {
                guest, failover, ..
            }) if *failover != FailoverPolicy::Never => self.check_new_standby(
                self.guest(*guest)
                    .filter(|vm| vm.tuning.wants_standby && !vm.wants_standby()),
            ),
            Command::Guest(GuestCommand::Update {
                guest, template, ..
            }) => self.check_resize(*guest, template),
            Command::Guest(GuestCommand::Control { guest, control, .. }) => match &**control {
                GuestControl::Change { wanted, .. } => self.check_resize(*guest, wanted),
                _ => Ok(()),
            },
            Command::Image(ImageCommand::Create {
                name, size_bytes, ..
            }) => self.check_quota(name, Resources::disk(*size_bytes)),
            Command::Backup(BackupCommand::CreateJob(_, task)) => {
                let name = self.subject_of(task);
                name.map_or(Ok(()), |name| {
                    self.check_quota(name, self.reserved_by(task))
                })
            }
            _ => Ok(()),
        }
    }

    fn check_new_standby(&self, guest: Option<&Guest>) -> Result<(), Refusal> {
        guest.map_or(Ok(()), |guest| {
            let more = Resources {
                memory_bytes: of_guest(guest).memory_bytes,
                ..Resources::default()
            };
            self.check_quota(&guest.meta.name, more)
        })
    }

    pub(in crate::state) fn check_resize(
        &self,
        guest: GuestId,
        wanted: &GuestTemplate,
    ) -> Result<(), Refusal> {
        let Some(guest) = self.guest(guest) else {
            return Ok(());
        };
        // A job that waits will copy the disks that the VM has by then.
        let copies = self.unfinished_jobs().filter(|job| {
            job.task.guest() == Some(guest.id)
                && matches!(
                    job.task,
                    Task::Snapshot { .. } | Task::Clone { .. } | Task::Template { .. }
                )
        });
        let added = self
            .volumes_of(wanted)
            .filter(|volume| volume.attached.is_none());
        let added = added.fold(0, |sum: u64, volume| sum.saturating_add(volume.size_bytes));
        let disk = Resources::disk(if added > 0 {
            added.saturating_mul(copies.count() as u64)
        } else {
            0
        });
        self.check_quota(&guest.meta.name, growth(guest, wanted).plus(disk))
    }

    /// Keeps the members of one project from filling tables that all projects need.
    pub(super) fn check_share(&self, command: &Command) -> Result<(), Refusal> {
        let images = |name: &str| {
            check::below(
                self.images.in_project(project_name::project(name)).count(),
                MAX_IMAGES,
                "images in this project",
            )
        };
        match command {
            Command::Image(ImageCommand::Create { name, .. }) => images(name),
            Command::Backup(BackupCommand::CreateJob(_, task)) => {
                let name = self.subject_of(task).unwrap_or_default();
                if matches!(**task, Task::Template { .. }) {
                    images(name)?;
                }
                let jobs = self
                    .unfinished_jobs()
                    .filter(|job| job.project() == Some(project_name::project(name)));
                check::below(jobs.count(), MAX_JOBS, "unfinished jobs in this project")
            }
            _ => Ok(()),
        }
    }

    /// The name of the object in whose project a task works.
    fn subject_of<'a>(&'a self, task: &'a Task) -> Option<&'a str> {
        match (task, task.new_guest()) {
            (Task::Template { image, .. }, _) => Some(image),
            (_, Some(new)) => Some(&new.name),
            _ => Some(&self.guest(task.guest()?)?.meta.name),
        }
    }

    /// What a task adds to its project. A rollback has the old and the new volumes for a while.
    fn reserved_by(&self, task: &Task) -> Resources {
        let guest = task.guest().and_then(|guest| self.guest(guest));
        let own = match (task, guest) {
            (Task::Template { disk, .. }, Some(guest)) => {
                let disk = guest
                    .template
                    .volumes
                    .iter()
                    .find(|found| found.id == *disk);
                Resources::disk(
                    disk.and_then(|disk| self.volume(disk.volume))
                        .map_or(0, Volume::reserved_bytes),
                )
            }
            (Task::Rollback { snapshot, .. }, Some(guest)) => {
                let snapshot = self.object::<godwit_proto::cluster::VmSnapshot>(*snapshot);
                snapshot
                    .map(|snapshot| growth(guest, &snapshot.template))
                    .unwrap_or_default()
            }
            (Task::RestoreInPlace { restore, .. }, Some(guest)) => growth(guest, &restore.template),
            _ => task.new_guest().map(of_new).unwrap_or_default(),
        };
        let volumes = self.planned_volumes(task).into_iter();
        volumes
            .map(|volume| Resources::disk(volume.size_bytes))
            .fold(own, Resources::plus)
    }
}

fn of_new(new: &NewGuest) -> Resources {
    of_template(
        &new.template,
        new.tuning.wants_standby && new.failover != FailoverPolicy::Never,
    )
}

/// A standby has a second copy of the memory, but runs no vCPUs.
fn of_template(template: &GuestTemplate, has_standby: bool) -> Resources {
    Resources {
        vms: 1,
        vcpus: template.vcpus.into(),
        memory_bytes: template
            .memory_bytes
            .saturating_mul(1 + u64::from(has_standby)),
        disk_bytes: 0,
    }
}

/// The larger of the VM's size and that of its pending change.
fn of_guest(guest: &Guest) -> Resources {
    let now = of_template(&guest.template, guest.wants_standby());
    let pending = guest.controls.change.as_ref().map_or(now, |change| {
        of_template(&change.wanted, guest.wants_standby())
    });
    Resources {
        vcpus: now.vcpus.max(pending.vcpus),
        memory_bytes: now.memory_bytes.max(pending.memory_bytes),
        ..now
    }
}

fn growth(guest: &Guest, wanted: &GuestTemplate) -> Resources {
    let (now, wanted) = (of_guest(guest), of_template(wanted, guest.wants_standby()));
    Resources {
        vcpus: wanted.vcpus.saturating_sub(now.vcpus),
        memory_bytes: wanted.memory_bytes.saturating_sub(now.memory_bytes),
        ..Resources::default()
    }
}
