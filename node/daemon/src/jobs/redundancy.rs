//! Waits until the volumes of a snapshot, a rollback or a block-sharing clone have their replicas (BAK-20).

use std::time::{Duration, Instant};

use godwit_control_plane::plan::{self, ReplicaFacts};
use godwit_control_plane::scheduler::Space;
use godwit_control_plane::state::State;
use godwit_proto::api::JobProgress;
use godwit_proto::cluster::{BackupCommand, Job, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::Jobs;
use super::clones::Clones;

/// How long a job waits while no replica is being copied. It covers a lost lease, and the leader's next measurement of space.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(45);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

impl Jobs {
    pub(super) async fn replicate(
        &self,
        job: &Job,
        sizes: Vec<u64>,
        clones: &Clones,
    ) -> Result<(), CodedError> {
        self.commit(BackupCommand::ReplicateJob {
            job: job.id,
            attempt: job.attempt,
            sizes,
            clones: clones.places(),
        })
        .await?;
        self.await_replicas(job).await
    }

    /// Commits a step that needs the job's replicas. A replica of the VM's disks that has just returned raises their number,
    /// so a rejected step is tried once more.
    pub(super) async fn commit_replicated(
        &self,
        job: &Job,
        step: BackupCommand,
    ) -> Result<(), CodedError> {
        let Err(error) = self.commit(step.clone()).await else {
            return Ok(());
        };
        let is_waiting = |state: &State| {
            state
                .unfinished_jobs()
                .any(|now| now.id == job.id && now.is_written)
        };
        if self.log.linearize().await.is_err() || !self.log.with_state(is_waiting) {
            return Err(error);
        }
        self.await_replicas(job).await?;
        self.commit(step).await
    }

    pub(super) async fn await_replicas(&self, job: &Job) -> Result<(), CodedError> {
        // The time without a copy since the furthest progress. A copy that keeps failing and restarting does not reset it.
        let (mut blocked, mut furthest) = (Duration::ZERO, None);
        let waiting_since = Instant::now();
        loop {
            let began = Instant::now();
            self.log
                .learn(PROGRESS_INTERVAL, |state| {
                    state.under_replicated(job).is_none()
                })
                .await;
            let found = self.log.with_state(|state| {
                let volume = state.under_replicated(job)?;
                Some((volume.clone(), copied_percent(state, volume)))
            });
            let Some((volume, percent)) = found else {
                return Ok(());
            };
            let limit = self
                .log
                .with_state(|state| state.replica_wait_limit(job.id));
            if limit.is_some_and(|limit| waiting_since.elapsed() >= limit) {
                let text =
                    "the new disks lack a replica, so the VM starts again with its old disks";
                return Err(CodedError::new(ErrorCode::Disk, text)
                    .with_fix("check the nodes that have the VM's replicas, then try again"));
            }
            let position = percent
                .map(|percent| (job.volumes.iter().position(|id| *id == volume.id), percent));
            if position > furthest {
                (blocked, furthest) = (Duration::ZERO, position);
            } else if percent.is_none() {
                blocked += began.elapsed();
            }
            if blocked >= BLOCKED_TIMEOUT {
                return Err(self.log.with_state(|state| failure(state, job, &volume)));
            }
            let progress = JobProgress {
                step: "copying to the other replicas".into(),
                done_bytes: volume.size_bytes / 100 * u64::from(percent.unwrap_or(0)),
                total_bytes: volume.size_bytes,
            };
            self.active().insert(job.id, progress);
        }
    }
}

/// `None` if no copy is running. The writer reports one that stalls.
fn copied_percent(state: &State, volume: &Volume) -> Option<u8> {
    let replication = volume
        .mirrored()
        .filter(|found| state.is_primary_working(found))?;
    let copies = replication.replicas.iter().filter(|replica| {
        !replica.is_in_sync()
            && replica.server.is_some()
            && replica.error.is_none()
            && state.holds_lease(replica.node)
    });
    copies
        .map(|replica| replica.resync_percent.unwrap_or(0))
        .min()
}

fn failure(state: &State, job: &Job, volume: &Volume) -> CodedError {
    let text = format!(
        "the {} cannot get as many replicas as the VM's disks have, so those were left unchanged",
        job.task.name()
    );
    let mut error = CodedError::new(ErrorCode::Disk, text);
    // Only the leader has measured the space, so that is the cause if the planner finds no other.
    let mut plan = plan::replicas(state, &Space::default(), &ReplicaFacts::default());
    error.causes = match plan.blocked.remove(&volume.id) {
        Some(found) => [vec![found.message], found.causes].concat(),
        None => vec!["the other nodes lack free space, or do not respond".into()],
    };
    error.with_fix("check the pools of the nodes that have the VM's replicas, then try again")
}
