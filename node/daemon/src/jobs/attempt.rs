//! One attempt at a job: prepares the files, supervises the worker, and reports the result.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::BackupPoint;
use godwit_proto::cluster::{
    BackupCommand, BackupSchedule, Command, GuestCommand, Job, JobPhase, JobSource, Owner,
    RunIntent, Task, Tracking, VmSnapshot, Volume,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId, VolumeId};
use godwit_rbd::Attachment;
use godwit_storage::{JobAccess, VolumeFile};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::protocol::{
    BackupOrder, Disks, Identity, JobError, Order, Outcome, Output, Question, Report, Retain,
};
use super::worker_process::Worker;
use super::{Jobs, RETRY_INTERVAL, other_error};

/// How long a rollback waits for its VM to be off.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a backup that has read everything waits for a quorum.
const QUORUM_ATTEMPTS: u32 = 20;
/// A file system can hang for ever, and meanwhile the VM keeps old data for the backup.
const BACKUP_STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// Other jobs have long steps without progress, such as the deletions of a prune.
const STALL_TIMEOUT: Duration = Duration::from_mins(60);

/// The directory of a job or an export, and the RBD images that are attached in it.
pub(super) struct Workspace {
    dir: tempfile::TempDir,
    attachments: Vec<Attachment>,
}

fn vanished() -> CodedError {
    CodedError::new(
        ErrorCode::NotFound,
        "the VM, snapshot or volume has changed meanwhile",
    )
    .with_fix("try again")
}

pub(super) fn interrupted() -> JobError {
    JobError::transient(
        CodedError::new(
            ErrorCode::WrongState,
            "the VM was started, stopped, changed or migrated meanwhile",
        )
        .with_fix("try again"),
    )
}

pub(super) fn tracking_of(state: &State, guest: Option<GuestId>) -> Option<&Tracking> {
    state.guest(guest?)?.backups.as_ref()?.tracking.as_ref()
}

impl Jobs {
    pub(super) async fn attempt(self: &Arc<Self>, id: JobId) {
        let begun = self.commit(BackupCommand::BeginJob(id, self.me)).await;
        let job = self
            .log
            .with_state(|state| state.object::<Job>(id).cloned());
        let Some(job) = job.filter(|job| {
            begun.is_ok() && job.phase == JobPhase::Running && job.node == Some(self.me)
        }) else {
            return sleep(RETRY_INTERVAL).await;
        };
        let is_read = AtomicBool::new(false);
        let outcome = tokio::select! {
            outcome = self.carry_out(&job, &is_read) => outcome,
            error = self.until_obsolete(&job, &is_read) => Err(error),
        };
        let finished = match outcome {
            Ok(Outcome { result, sizes }) => {
                let finish = BackupCommand::FinishJob {
                    job: id,
                    attempt: job.attempt,
                    sizes,
                    result: Box::new(result),
                };
                self.commit(finish).await.map_err(JobError::from)
            }
            Err(error) => {
                // The worker may notice a migration or a stop before this node's state shows it.
                let is_interrupted = job.source.is_some()
                    && self.log.linearize().await.is_ok()
                    && !self.log.with_state(|state| state.is_source_intact(&job));
                Err(if is_interrupted { interrupted() } else { error })
            }
        };
        if let Err(error) = finished {
            self.fail(id, job.attempt, error).await;
        }
    }

    /// Returns when the log has ended the attempt, or when what it reads is no longer valid.
    async fn until_obsolete(&self, job: &Job, is_read: &AtomicBool) -> JobError {
        let is_current = |state: &State| {
            state
                .object::<Job>(job.id)
                .is_some_and(|now| (&now.phase, now.attempt) == (&JobPhase::Running, job.attempt))
                && (is_read.load(Ordering::Relaxed) || state.is_source_intact(job))
        };
        let mut changes = self.replica.changes();
        while self.log.with_state(is_current) && changes.changed().await.is_ok() {}
        interrupted()
    }

    async fn carry_out(
        self: &Arc<Self>,
        job: &Job,
        is_read: &AtomicBool,
    ) -> Result<Outcome, JobError> {
        let mut workspace = self.workspace()?;
        let limit = match job.task {
            Task::Backup { .. } => BACKUP_STALL_TIMEOUT,
            _ => STALL_TIMEOUT,
        };
        let stalled = |_| {
            CodedError::new(
                ErrorCode::TimedOut,
                format!(
                    "the job has made no progress for {} minutes",
                    limit.as_secs() / 60
                ),
            )
            .with_fix("check the backup target, the pool and their mounts")
        };
        let order = timeout(limit, self.order(job, &mut workspace))
            .await
            .map_err(stalled)??;
        let mut worker = Worker::start(self, &order).await?;
        let mut outcome: Outcome = loop {
            match timeout(limit, worker.receive()).await.map_err(stalled)?? {
                Report::Progress(progress) => drop(self.active().insert(job.id, progress)),
                Report::Question(Question::ChangesSince(point)) => {
                    worker.send(&self.changes_since(job, &point).await).await?;
                }
                Report::Question(Question::MayCommit(capture)) => {
                    let point = self.confirm(job, capture).await?;
                    is_read.store(true, Ordering::Relaxed);
                    worker.send(&point.map(|point| point.to_string())).await?;
                }
                Report::Done(outcome) => {
                    break serde_json::from_value(outcome).map_err(other_error)?;
                }
                Report::Failed(error) => return Err(error),
            }
        };
        drop((worker, workspace));
        if let Some(snapshot) = job.task.snapshot() {
            outcome.result.consistency = self
                .log
                .with_state(|state| state.object::<VmSnapshot>(snapshot)?.result.consistency);
        }
        if let Task::Rollback { guest, .. } = job.task {
            self.power_off(guest).await?;
        }
        Ok(outcome)
    }

    /// Checks in the latest state that no other process can have written to the disks while they were read (BAK-03).
    async fn confirm(
        &self,
        job: &Job,
        capture: Option<u32>,
    ) -> Result<Option<BackupPoint>, JobError> {
        let mut attempts = 1;
        while let Err(error) = self.log.linearize().await {
            if attempts == QUORUM_ATTEMPTS {
                return Err(JobError::transient(error));
            }
            attempts += 1;
            sleep(RETRY_INTERVAL).await;
        }
        self.log
            .with_state(|state| match state.is_source_intact(job) {
                true => Ok(tracking_of(state, job.task.guest())
                    .zip(job.source.as_deref())
                    .zip(capture)
                    .map(|((tracking, source), capture)| {
                        BackupPoint::new(tracking, source, capture)
                    })),
                false => Err(interrupted()),
            })
    }

    /// Forces off the VM of a rollback, whose new disks are complete.
    async fn power_off(&self, guest: GuestId) -> Result<(), CodedError> {
        self.log.linearize().await?;
        // Stopping a VM whose node is down would only prevent its failover.
        let is_lost = |state: &State| {
            state
                .guest(guest)
                .is_some_and(|guest| guest.ownership.hosts().any(|node| !state.holds_lease(node)))
        };
        if self.log.with_state(is_lost) {
            return Err(
                CodedError::new(ErrorCode::NodeNotReady, "the VM's node is down")
                    .with_fix("try again once the VM has failed over"),
            );
        }
        let is_off = |state: &State| {
            state
                .guest(guest)
                .is_none_or(|guest| guest.ownership.owner == Owner::Nobody)
        };
        if self.log.with_state(|state| {
            state
                .guest(guest)
                .is_some_and(|guest| guest.intent == RunIntent::Running)
        }) {
            self.log
                .propose_as_node(Command::Guest(GuestCommand::Stop {
                    guest,
                    expected: None,
                }))
                .await?;
            self.log.linearize().await?;
        }
        self.vm_requests.end(guest).await?;
        self.log.learn(STOP_TIMEOUT, is_off).await;
        Ok(())
    }

    async fn order(
        self: &Arc<Self>,
        job: &Job,
        workspace: &mut Workspace,
    ) -> Result<Order, JobError> {
        let outputs = self.outputs(job, workspace).await?;
        let parse = |backup: &str| {
            backup.parse().map_err(|why| {
                CodedError::new(
                    ErrorCode::RequestInvalid,
                    format!("invalid backup ID: {why}"),
                )
            })
        };
        Ok(match &job.task {
            Task::Snapshot { .. } | Task::Rollback { .. } | Task::Clone { .. } => {
                let identity = job.task.new_guest().map(|new| Identity {
                    instance_id: new.id.to_string(),
                    hostname: new.name.clone(),
                });
                Order::Copy {
                    disks: self.disks_of(job, workspace).await?,
                    outputs,
                    identity,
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
                            keep: schedule.plan.keep,
                            time_zone: schedule.plan.time_zone.clone(),
                        });
                    Some(BackupOrder {
                        vm_id: guest.to_string(),
                        definition: godwit_api::definition(
                            state,
                            state.guest(*guest)?,
                            &job.source.as_ref()?.template,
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
            Task::Restore {
                target,
                backup,
                new,
                ..
            } => {
                let files = new
                    .template
                    .volumes
                    .iter()
                    .map(|disk| godwit_api::disk_file_name(&disk.id));
                Order::Restore(
                    self.access(*target).await?,
                    parse(backup)?,
                    files.zip(outputs).collect(),
                )
            }
            Task::Verify { target, vm, backup } => Order::Verify {
                access: self.access(*target).await?,
                vm: vm.clone(),
                backup: backup.as_deref().map(parse).transpose()?,
            },
            Task::Prune { target } => Order::Prune(self.access(*target).await?),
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
        let mut outputs = Vec::new();
        for (volume, planned) in job.volumes.iter().zip(planned) {
            let file = self
                .volume_file(*volume, JobAccess::Create(job.meta.revision), workspace)
                .await?;
            outputs.push(Output {
                file,
                data_bytes: planned.data_bytes,
            });
        }
        Ok(outputs)
    }

    async fn disks_of(
        self: &Arc<Self>,
        job: &Job,
        workspace: &mut Workspace,
    ) -> Result<Disks, JobError> {
        if let (Some(guest), Some(source)) = (job.task.guest(), &job.source) {
            return self.disks_of_guest(guest, source, workspace).await;
        }
        let snapshot = self
            .log
            .with_state(|state| state.object::<VmSnapshot>(job.task.snapshot()?).cloned())
            .ok_or_else(vanished)?;
        let disks = snapshot
            .template
            .volumes
            .into_iter()
            .map(|disk| (disk.id, disk.volume));
        Ok(self
            .disks(disks.collect(), JobAccess::Read, workspace)
            .await?)
    }

    pub(super) async fn disks_of_guest(
        self: &Arc<Self>,
        guest: GuestId,
        source: &JobSource,
        workspace: &mut Workspace,
    ) -> Result<Disks, JobError> {
        let volumes = source
            .template
            .volumes
            .iter()
            .map(|disk| (disk.id.clone(), disk.volume))
            .collect();
        if !source.is_running {
            return Ok(self.disks(volumes, JobAccess::Read, workspace).await?);
        }
        let process = self
            .guests
            .directories(guest)
            .into_iter()
            .find(|(epoch, _)| *epoch == source.epoch);
        let socket = Some(process.ok_or_else(interrupted)?.1.join("guest.sock"));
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

    async fn volume_file(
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
        let ((pool, volume), storage, dir) = (
            found.ok_or_else(vanished)?,
            self.storage.clone(),
            workspace.dir.path().to_owned(),
        );
        let (file, attachment) =
            spawn_blocking(move || storage.volume_file(&pool, &volume, access, &dir))
                .await
                .map_err(other_error)??;
        workspace.attachments.extend(attachment);
        Ok(file)
    }

    pub(super) fn workspace(&self) -> Result<Workspace, CodedError> {
        let create =
            |dir: &Path| std::fs::create_dir_all(dir).and_then(|()| tempfile::tempdir_in(dir));
        let dir = create(&self.dir).map_err(|error| {
            CodedError::new(
                ErrorCode::Disk,
                format!("cannot use {}: {error}", self.dir.display()),
            )
        })?;
        Ok(Workspace {
            dir,
            attachments: Vec::new(),
        })
    }
}
