//! Turns a job into the order for its worker: finds, creates and attaches the files that it reads and writes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use godwit_control_plane::state::State;
use godwit_proto::api::{Named, PoolRoom};
use godwit_proto::cluster::{
    BackupSchedule, BackupTarget, Job, JobSource, PlannedVolume, PoolKind, Project, Task,
    VmSnapshot, Volume, project_name,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, ImageId, PoolId, VolumeId};
use godwit_rbd::Attachment;
use godwit_storage::{JobAccess, PartialImage, VolumeFile};
use godwit_system::size::bytes;
use tokio::task::block_in_place;

use super::Jobs;
use super::attempt::{interrupted, tracking_of};
use super::protocol::{BackupOrder, CopyPurpose, Disks, Identity, JobError, Order, Output, Retain};
use crate::threads::run_blocking;

/// The directory of a job or an export, and the RBD images that are attached in it.
pub(super) struct Workspace {
    dir: tempfile::TempDir,
    attachments: Vec<Attachment>,
    /// The image of a template.
    pub(super) image: Option<PartialImage>,
}

pub(super) fn vanished() -> CodedError {
    let text = "the VM, snapshot or volume has changed meanwhile";
    CodedError::new(ErrorCode::NotFound, text).with_fix("try again")
}

fn check_room(pool: &str, room: &PoolRoom, needed: u64) -> Result<(), CodedError> {
    // Without a manager, Ceph reports no sizes at all.
    if room.total_bytes == 0 || needed <= room.free_bytes {
        return Ok(());
    }
    let text = format!(
        "the copy needs {}, but pool {pool} has {} free",
        bytes(needed),
        bytes(room.free_bytes)
    );
    Err(CodedError::new(ErrorCode::Disk, text)
        .with_fix("free up space in Ceph, or use another pool"))
}

impl Jobs {
    pub(super) async fn order(
        self: &Arc<Self>,
        job: &Job,
        workspace: &mut Workspace,
    ) -> Result<Order, JobError> {
        let outputs = self.outputs(job, workspace).await?;
        let parse = |backup: &str| {
            backup.parse().map_err(|why| {
                let text = format!("invalid backup ID: {why}");
                CodedError::new(ErrorCode::RequestInvalid, text)
            })
        };
        Ok(match &job.task {
            Task::Snapshot { .. } | Task::Rollback { .. } | Task::Clone { .. } => {
                let identity = job.task.new_guest().map(|new| Identity {
                    instance_id: new.id.to_string(),
                    hostname: project_name::local(&new.name).into(),
                });
                Order::Copy {
                    disks: self.disks_of(job, workspace).await?,
                    outputs,
                    identity,
                    purpose: match job.task {
                        Task::Snapshot { .. } => CopyPurpose::Snapshot,
                        Task::Rollback { .. } => CopyPurpose::Rollback,
                        _ => CopyPurpose::Clone,
                    },
                }
            }
            Task::Backup {
                guest,
                target,
                schedule,
                full,
            } => {
                let order = self.log.with_state(|state| {
                    let schedule = schedule
                        .and_then(|id| state.object::<BackupSchedule>(id))
                        .map(|schedule| Retain {
                            id: schedule.id.to_string(),
                            name: schedule.meta.name.clone(),
                            // Backups of a damaged disk must not displace the intact ones.
                            keep: match state.may_read_damage(&job.task) {
                                true => [0; 6],
                                false => schedule.plan.keep,
                            },
                            time_zone: schedule.plan.time_zone.clone(),
                        });
                    let project = project_name::project(&state.guest(*guest)?.meta.name);
                    Some(BackupOrder {
                        vm_id: guest.to_string(),
                        project_id: state
                            .object_named::<Project>(project)
                            .map(|found| found.id.to_string()),
                        cluster: Named {
                            id: self.cluster.to_string(),
                            name: state.settings().meta.name.clone(),
                        },
                        sequence: job.meta.revision.get(),
                        definition: godwit_api::definition(
                            state,
                            state.guest(*guest)?,
                            &state.without_backup_disks(&job.source.as_ref()?.template),
                        ),
                        chain: tracking_of(state, Some(*guest))
                            .map(|tracking| tracking.chain.to_string()),
                        full: *full,
                        schedule,
                    })
                });
                Order::Backup(
                    self.access(*target).await?,
                    self.disks_of(job, workspace).await?,
                    Box::new(order.ok_or_else(interrupted)?),
                )
            }
            Task::Restore { .. } | Task::RestoreInPlace { .. } | Task::BootTest(_) => {
                let restored = job.task.restoration().ok_or_else(vanished)?;
                let disks = restored.template.volumes.iter();
                let files = disks.map(|disk| godwit_api::disk_file_name(&disk.id));
                Order::Restore(
                    self.access(restored.target).await?,
                    parse(restored.backup)?,
                    files.zip(outputs).collect(),
                    restored.details.is_some_and(|details| details.skips_damage),
                )
            }
            Task::Template { disk, .. } => {
                let disks = self.disks_of(job, workspace).await?;
                let index = disks.files.iter().position(|(id, _)| id == disk);
                let index = index.ok_or_else(vanished)?;
                let image = ImageId::from_bytes(*job.id.as_bytes());
                let (partial, file) = block_in_place(|| self.storage.create_image_for_job(image))?;
                workspace.image = Some(partial);
                Order::Template(disks, index, file)
            }
            Task::Verify { target, vm, backup } => Order::Verify {
                access: self.access(*target).await?,
                vm: vm.clone(),
                backup: backup.as_deref().map(parse).transpose()?,
            },
            Task::Repair {
                target,
                accepts_loss,
            } => {
                let found = self
                    .log
                    .with_state(|state| state.object::<BackupTarget>(*target).cloned());
                let id = parse(&found.ok_or_else(vanished)?.access.repository)?;
                Order::Repair {
                    access: self.access(*target).await?,
                    id,
                    accepts_loss: *accepts_loss,
                }
            }
            Task::Prune { target, is_forced } => Order::Prune {
                access: self.access(*target).await?,
                is_forced: *is_forced,
            },
        })
    }

    async fn outputs(
        self: &Arc<Self>,
        job: &Job,
        workspace: &mut Workspace,
    ) -> Result<Vec<Output>, CodedError> {
        let planned = self
            .log
            .with_state(|state| state.planned_volumes(&job.task));
        // Creating an image in a full pool would hang. The worker asks about the rest, once it knows how much that is.
        let least = planned.iter().map(|volume| PlannedVolume {
            data_bytes: volume.data_bytes.min(1 << 20),
            ..*volume
        });
        self.check_rbd_space(&Vec::from_iter(least)).await?;
        let mut outputs = Vec::new();
        for (index, (volume, planned)) in job.volumes.iter().zip(planned).enumerate() {
            let access = match self.rbd_source(job, index) {
                // This only names the file, which `clone_image` attaches.
                Some(_) => JobAccess::Captured,
                None => JobAccess::Create(job.meta.revision),
            };
            let file = self.volume_file(*volume, access, workspace).await?;
            outputs.push(Output {
                file,
                data_bytes: planned.data_bytes,
            });
        }
        Ok(outputs)
    }

    /// The worker checks the other pools, whose files tell it their free space.
    pub(super) async fn check_rbd_space(
        &self,
        planned: &[PlannedVolume],
    ) -> Result<(), CodedError> {
        let mut needs = BTreeMap::<PoolId, u64>::new();
        for volume in planned.iter().filter(|volume| volume.data_bytes > 0) {
            let need = needs.entry(volume.pool).or_default();
            *need = need.saturating_add(volume.data_bytes);
        }
        for (pool, needed) in needs {
            let pool = self.log.with_state(|state| state.pool(pool).cloned());
            let Some(pool) = pool.filter(|pool| pool.kind == PoolKind::Rbd) else {
                continue;
            };
            if crate::storage::retention::reclaim(&self.log, &self.storage, pool.clone(), needed)
                .await
                .is_some()
            {
                continue;
            }
            let (storage, name) = (self.storage.clone(), pool.meta.name.clone());
            let room = run_blocking(move || storage.probe_rbd_pool(&pool)).await??;
            check_room(&name, &room, needed)?;
        }
        Ok(())
    }

    async fn disks_of(
        self: &Arc<Self>,
        job: &Job,
        workspace: &mut Workspace,
    ) -> Result<Disks, JobError> {
        if let (Some(guest), Some(source)) = (job.task.guest(), &job.source) {
            let disks = self.disks_of_guest(guest, source, workspace).await?;
            // A backup takes no quota, and may be what rescues the data.
            let uses_quota = matches!(
                job.task,
                Task::Snapshot { .. } | Task::Clone { .. } | Task::Template { .. }
            );
            if uses_quota && !source.is_running {
                self.check_lengths(source, &disks).await?;
            }
            return Ok(disks);
        }
        let snapshot = self
            .log
            .with_state(|state| state.object::<VmSnapshot>(job.task.snapshot()?).cloned())
            .ok_or_else(vanished)?;
        if let (Task::Rollback { start: true, .. }, Some(memory)) = (&job.task, snapshot.memory)
            && let Ok(file) = self.volume_file(memory, JobAccess::Read, workspace).await
        {
            self.verify_memory(file).await?;
        }
        let disks = snapshot.template.volumes.into_iter();
        let disks = disks.map(|disk| (disk.id, disk.volume)).collect();
        Ok(self.disks(disks, JobAccess::Read, workspace).await?)
    }

    /// A copy gets the length of the file, which a resize that the quota has rejected may have enlarged.
    async fn check_lengths(&self, source: &JobSource, disks: &Disks) -> Result<(), CodedError> {
        for (disk, (_, file)) in source.template.volumes.iter().zip(&disks.files) {
            let volume = self
                .log
                .with_state(|state| state.volume(disk.volume).cloned());
            let (volume, file) = (volume.ok_or_else(vanished)?, file.clone());
            run_blocking(move || file.check_length(&volume)).await??;
        }
        Ok(())
    }

    pub(super) async fn disks_of_guest(
        self: &Arc<Self>,
        guest: GuestId,
        source: &JobSource,
        workspace: &mut Workspace,
    ) -> Result<Disks, JobError> {
        let volumes = source.template.volumes.iter();
        let volumes = volumes.map(|disk| (disk.id.clone(), disk.volume)).collect();
        if !source.is_running {
            return Ok(self.disks(volumes, JobAccess::Read, workspace).await?);
        }
        let dir = self.guests.directory(guest, source.epoch);
        let socket = Some(dir.ok_or_else(interrupted)?.join("guest.sock"));
        Ok(Disks {
            socket,
            ..self.disks(volumes, JobAccess::Captured, workspace).await?
        })
    }

    pub(super) async fn disks(
        self: &Arc<Self>,
        volumes: Vec<(String, VolumeId)>,
        access: JobAccess,
        workspace: &mut Workspace,
    ) -> Result<Disks, CodedError> {
        let mut files = Vec::new();
        for (id, volume) in volumes {
            files.push((id, self.volume_file(volume, access, workspace).await?));
        }
        Ok(Disks {
            socket: None,
            files,
            scratch: workspace.dir.path().into(),
        })
    }

    pub(super) async fn volume_file(
        self: &Arc<Self>,
        id: VolumeId,
        access: JobAccess,
        workspace: &mut Workspace,
    ) -> Result<VolumeFile, CodedError> {
        let found = self.log.with_state(|state| {
            let volume: &Volume = state.volume(id).filter(|volume| !volume.erasing)?;
            let pool = if access == JobAccess::Read {
                state.pool_for_reading(volume, self.me)?
            } else {
                volume.pool
            };
            Some((state.pool(pool)?.clone(), volume.clone()))
        });
        let (pool, volume) = found.ok_or_else(vanished)?;
        if volume.backup.is_some() {
            // No job reads it, but a capture has all disks of its VM.
            let file = VolumeFile {
                path: workspace.dir.path().join(id.to_string()),
                is_rbd: false,
                is_shared: true,
                is_blank: true,
                size_bytes: volume.size_bytes,
                digests: None,
            };
            return Ok(file);
        }
        let (storage, dir) = (self.storage.clone(), workspace.dir.path().to_owned());
        let (mut file, attachment) = if pool.rbd.is_some() && matches!(access, JobAccess::Create(_))
        {
            self.create_rbd_output(pool, id, move |storage, pool| {
                storage.volume_file(pool, &volume, access, &dir)
            })
            .await?
        } else {
            run_blocking(move || storage.volume_file(&pool, &volume, access, &dir)).await??
        };
        workspace.attachments.extend(attachment);
        file.digests
            .take_if(|_| !self.log.with_state(State::has_level_5));
        Ok(file)
    }

    pub(super) fn workspace(&self) -> Result<Workspace, CodedError> {
        let create =
            |dir: &Path| std::fs::create_dir_all(dir).and_then(|()| tempfile::tempdir_in(dir));
        let dir = create(&self.dir).map_err(|error| {
            let text = format!("cannot use {}: {error}", self.dir.display());
            CodedError::new(ErrorCode::Disk, text)
        })?;
        Ok(Workspace {
            dir,
            attachments: Vec::new(),
            image: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_into_ceph_is_rejected_only_if_the_pool_is_known_to_be_too_small() {
        let check = |total_bytes, free_bytes| {
            let room = PoolRoom {
                pool: String::new(),
                total_bytes,
                free_bytes,
                largest_file_bytes: None,
            };
            check_room("fast", &room, 2 << 30).map_err(|error| error.message)
        };
        assert_eq!(
            check(9 << 30, 1 << 30),
            Err("the copy needs 2 GiB, but pool fast has 1 GiB free".into())
        );
        assert_eq!([check(9 << 30, 2 << 30), check(0, 0)], [Ok(()), Ok(())]);
    }
}
