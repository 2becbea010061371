//! One attempt at a job: supervises the worker, and reports the result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::BackupPoint;
use godwit_proto::cluster::{
    BackupCommand, Command, Guest, GuestCommand, Job, JobPhase, Owner, RunIntent, Task, Tracking,
    VmSnapshot,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, JobId};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use super::protocol::{JobError, Outcome, Question, Report};
use super::worker_process::Worker;
use super::{Jobs, RETRY_INTERVAL, other_error};
use crate::storage::retention;

/// How long a rollback or a boot test waits for its VM to be off.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a backup that has read everything waits for a quorum.
const QUORUM_ATTEMPTS: u32 = 20;
/// A file system can hang for ever, and meanwhile the VM keeps old data for the backup.
const BACKUP_STALL_TIMEOUT: Duration = Duration::from_mins(10);
/// Other jobs have long steps without progress, such as the deletions of a prune.
const STALL_TIMEOUT: Duration = Duration::from_mins(60);

pub(super) fn interrupted() -> JobError {
    let text = "the VM was started, stopped, changed or migrated meanwhile";
    JobError::transient(CodedError::new(ErrorCode::WrongState, text).with_fix("try again"))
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
            Ok(outcome) => {
                let (attempt, result) = (job.attempt, Box::new(outcome.result));
                let finish = match outcome.image.map(Box::new) {
                    Some(image) => BackupCommand::FinishTemplate {
                        job: id,
                        attempt,
                        result,
                        image,
                    },
                    None => BackupCommand::FinishJob {
                        job: id,
                        attempt,
                        sizes: outcome.sizes,
                        result,
                    },
                };
                self.commit_replicated(&job, finish)
                    .await
                    .map_err(JobError::from)
            }
            Err(error) => {
                // The worker may notice a migration or a stop before this node's state shows it.
                let is_interrupted = job.source.is_some()
                    && !is_read.load(Ordering::Relaxed)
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
            let minutes = limit.as_secs() / 60;
            let text = format!("the job has made no progress for {minutes} minutes");
            CodedError::new(ErrorCode::TimedOut, text)
                .with_fix("check the backup target, the pool and their mounts")
        };
        let check_sources = || timeout(limit, self.check_sources(job));
        check_sources().await.map_err(stalled)??;
        let order = timeout(limit, self.order(job, &mut workspace))
            .await
            .map_err(stalled)??;
        let mut clones = self.plan_clones(job).await;
        let mut worker = Worker::start(self, &order).await?;
        let mut outcome: Outcome = loop {
            match timeout(limit, worker.receive_repairing(self))
                .await
                .map_err(stalled)??
            {
                Report::Progress(progress) => drop(self.active().insert(job.id, progress)),
                Report::Question(Question::ChangesSince(point)) => {
                    worker.send(&self.changes_since(job, &point).await).await?;
                }
                Report::Question(Question::MayCommit(capture)) => {
                    check_sources().await.map_err(stalled)??;
                    let point = self.confirm(job, capture).await?;
                    is_read.store(true, Ordering::Relaxed);
                    worker.send(&point.map(|point| point.to_string())).await?;
                }
                Report::Question(Question::Reclaim {
                    file_system,
                    needed_bytes,
                }) => {
                    retention::reclaim_on(&self.log, &self.storage, file_system, needed_bytes)
                        .await;
                    worker.send(&()).await?;
                }
                Report::Question(Question::CloneImage(index)) => {
                    let obstacle = self.clone_image(job, index, &mut workspace).await?;
                    worker.send(&obstacle).await?;
                }
                Report::Question(Question::Location) => {
                    worker.send(&self.current_location(job).await).await?;
                }
                Report::Question(Question::FitsInRbd { needs, is_exact }) => {
                    let mut planned = self
                        .log
                        .with_state(|state| state.planned_volumes(&job.task));
                    planned
                        .iter_mut()
                        .zip(needs)
                        .for_each(|(volume, bytes)| volume.data_bytes = bytes);
                    match self.check_rbd_space(&planned).await {
                        Err(error) if is_exact => return Err(error.into()),
                        checked => worker.send(&checked.is_ok()).await?,
                    }
                }
                Report::Question(Question::Findings(findings)) => {
                    if self.log.with_state(State::has_level_4) {
                        self.commit(BackupCommand::ReportFindings {
                            job: job.id,
                            attempt: job.attempt,
                            findings: findings.into(),
                        })
                        .await?;
                    }
                    worker.send(&()).await?;
                }
                Report::Question(Question::ExpectedBackups) => {
                    let expected = self
                        .log
                        .with_state(|state| super::expected::backups(state, &job.task));
                    worker.send(&expected).await?;
                }
                Report::Question(Question::HasLost) => {
                    let has_lost = self
                        .log
                        .with_state(|state| super::expected::has_lost(state, &job.task));
                    worker.send(&has_lost).await?;
                }
                Report::Question(Question::Lost(backups)) => {
                    if self.log.with_state(State::has_level_4) {
                        let (job, attempt) = (job.id, job.attempt);
                        self.commit(BackupCommand::ReportLost {
                            job,
                            attempt,
                            backups,
                        })
                        .await?;
                    }
                    worker.send(&()).await?;
                }
                Report::Question(Question::Listed {
                    backups,
                    are_expired,
                }) => {
                    self.report_backups(job, backups, are_expired).await?;
                    worker.send(&()).await?;
                }
                Report::Question(Question::ShareBlocks) => {
                    worker.send(&self.share_blocks(&mut clones).await).await?;
                }
                Report::Question(Question::Intact { .. } | Question::Mismatch { .. }) => {}
                Report::Done(outcome) => {
                    break serde_json::from_value(outcome).map_err(other_error)?;
                }
                Report::Failed(error) => return Err(error),
            }
        };
        if !is_read.load(Ordering::Relaxed) {
            check_sources().await.map_err(stalled)??;
        }
        if let Some(image) = workspace.image.take() {
            block_in_place(|| image.complete())?;
        }
        drop((worker, workspace));
        if let Some(snapshot) = job.task.snapshot() {
            outcome.result.consistency = self
                .log
                .with_state(|state| state.object::<VmSnapshot>(snapshot)?.result.consistency);
        }
        if self.log.with_state(|state| state.needs_replicas(job)) {
            self.finish_clones(job, &order, &mut outcome, &mut clones)
                .await;
            // From here on, the log decides whether the source was intact.
            is_read.store(true, Ordering::Relaxed);
            self.replicate(job, outcome.sizes.clone(), &clones).await?;
        }
        match &job.task {
            Task::Rollback { guest, .. } | Task::RestoreInPlace { guest, .. } => {
                self.log.linearize().await?;
                if self.log.with_state(State::has_level_4) {
                    let stop = BackupCommand::StopForRollback {
                        job: job.id,
                        attempt: job.attempt,
                    };
                    self.commit_replicated(job, stop).await?;
                    self.vm_requests.end(*guest).await?;
                    self.await_off(*guest).await;
                } else {
                    let checked = self.log.with_state(|state| state.check_rollback(job));
                    checked.map_err(|refusal| refusal.to_coded_error())?;
                    self.power_off(*guest).await?;
                }
                // If a replica has dropped out since the check, the job could not finish.
                self.await_replicas(job).await?;
            }
            Task::BootTest(test) => {
                let note = self
                    .boot(job, test, std::mem::take(&mut outcome.sizes))
                    .await?;
                outcome.result.notes.push(note);
            }
            _ => {}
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
        self.log.with_state(|state| {
            if !state.is_source_intact(job) {
                return Err(interrupted());
            }
            let base = tracking_of(state, job.task.guest()).zip(job.source.as_deref());
            let point = |((tracking, source), capture)| BackupPoint::new(tracking, source, capture);
            Ok(base.zip(capture).map(point))
        })
    }

    /// Forces a VM off, and waits for that.
    pub(super) async fn power_off(&self, guest: GuestId) -> Result<(), CodedError> {
        self.force_off(guest).await?;
        self.await_off(guest).await;
        Ok(())
    }

    async fn await_off(&self, guest: GuestId) {
        let is_unowned = |vm: &Guest| vm.ownership.owner == Owner::Nobody;
        let is_off = |state: &State| state.guest(guest).is_none_or(is_unowned);
        self.log.learn(STOP_TIMEOUT, is_off).await;
    }

    pub(super) async fn force_off(&self, guest: GuestId) -> Result<(), CodedError> {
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
        let intent = |state: &State| Some(state.guest(guest)?.intent);
        if self.log.with_state(intent) == Some(RunIntent::Running) {
            let stop = GuestCommand::Stop {
                guest,
                expected: None,
            };
            self.log.propose_as_node(Command::Guest(stop)).await?;
            self.log.linearize().await?;
        }
        self.vm_requests.end(guest).await
    }
}
