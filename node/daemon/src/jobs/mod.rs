//! Carries out the jobs that fall to this node: snapshots, clones, templates, rollbacks, backups and restores.
//!
//! ```text
//! log: Queued --BeginJob--> Running --------------------------- FinishJob or FailJob -->
//!                             | daemon: attempt                    ^
//!                             '--> worker process <== capture == VM process
//!                                     '==> new volumes, or a repository
//! ```
//!
//! The data passes through the worker, which has the repository's key and can be killed when a target hangs. The daemon sends
//! only the pages that the clones on other nodes lack.

mod api_backend;
mod attach;
mod attempt;
pub(crate) mod backup_status;
mod boot_test;
pub(crate) mod changes;
mod clones;
mod expected;
mod export;
mod leader;
mod orders;
mod protocol;
mod rbd_clones;
mod rbd_outputs;
mod redundancy;
mod repair;
mod requests;
mod sources;
mod targets;
mod usage;
pub mod worker;
mod worker_process;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use godwit_control_plane::state::{JobPlace, State};
use godwit_peers::peers::Peers;
use godwit_proto::api::JobProgress;
use godwit_proto::cluster::{BackupCommand, Command, Job, JobPhase};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{ClusterId, JobId, NodeId, VolumeId};
use godwit_raft::Replica;
use godwit_storage::Storage;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::changes::ChangeRecords;
use self::protocol::JobError;
use crate::consensus::cluster_log::ClusterLog;
use crate::rpc::vm_requests::VmRequests;
use crate::threads::locked;
use crate::vms::processes::Guests;

/// The pause after a proposal has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// How many of this node's queued jobs are considered at a time, which bounds the work for a long queue.
const CANDIDATES: usize = 32;

/// This node's jobs, and its access to backup targets.
pub(crate) struct Jobs {
    pub(crate) me: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) replica: Replica,
    pub(crate) log: Arc<ClusterLog>,
    pub(crate) peers: Peers,
    pub(crate) storage: Arc<Storage>,
    pub(crate) guests: Arc<Guests>,
    pub(crate) vm_requests: Arc<VmRequests>,
    /// For the queries of other nodes, which are data requests.
    pub(crate) audit: Arc<crate::audit::AuditLog>,
    pub(crate) notifier: Arc<crate::notify::Notifier>,
    pub(crate) changes: ChangeRecords,
    /// Has a directory for each job that is running.
    pub(crate) dir: PathBuf,
    /// The jobs that have a task in this daemon.
    pub(crate) active: Mutex<BTreeMap<JobId, JobProgress>>,
    /// The version at which each volume's writer on this node has reported that its replicas are equal.
    pub(crate) equal_replicas: watch::Sender<BTreeMap<VolumeId, u64>>,
    /// Permits for the workers that serve API requests.
    pub(crate) requests: Arc<Semaphore>,
}

impl Jobs {
    /// The most listings and exports that a node serves concurrently.
    pub(crate) const MAX_REQUESTS: usize = 16;

    /// Begins this node's jobs as long as the daemon runs.
    pub(crate) async fn run(self: Arc<Self>) {
        // The workers of the previous daemon exit by themselves.
        let _ = std::fs::remove_dir_all(&self.dir);
        let (mut changes, mut tasks) = (self.replica.changes(), JoinSet::new());
        loop {
            changes.borrow_and_update();
            for (id, attempt) in self.log.with_state(|state| self.due(state)) {
                self.active().insert(id, JobProgress::default());
                let jobs = self.clone();
                tasks.spawn(async move {
                    match attempt {
                        None => jobs.attempt(id).await,
                        Some(attempt) => {
                            let text = "the daemon that ran the job was restarted";
                            let error = CodedError::new(ErrorCode::NodeNotReady, text);
                            jobs.fail(id, attempt, JobError::transient(error)).await;
                        }
                    }
                    id
                });
            }
            tokio::select! {
                Ok(()) = changes.changed() => {}
                Some(ended) = tasks.join_next() => match ended {
                    Ok(id) => drop(self.active().remove(&id)),
                    Err(error) => return tracing::error!(%error, "a job crashed"),
                },
                else => return std::future::pending().await,
            }
        }
    }

    /// The attempts that no task of this daemon works on, and the next job to begin.
    fn due(&self, state: &State) -> Vec<(JobId, Option<u32>)> {
        let active = self.active();
        let idle = state
            .unfinished_jobs()
            .filter(|job| !active.contains_key(&job.id));
        let (running, mut queued): (Vec<&Job>, Vec<&Job>) =
            idle.partition(|job| job.phase == JobPhase::Running);
        let here = JobPlace::On(self.me);
        queued.retain(|job| state.place_of_task(job.id, &job.task) == here);
        // Users are waiting for the jobs that do not have a target.
        queued.sort_by_key(|job| {
            (
                job.task.target().is_some() && job.task.restoration().is_none(),
                job.meta.revision,
            )
        });
        let next = queued
            .into_iter()
            .take(CANDIDATES)
            .find(|job| state.place_of(job) == here);
        let orphans = running.into_iter().filter(|job| job.node == Some(self.me));
        orphans
            .map(|job| (job.id, Some(job.attempt)))
            .chain(next.map(|job| (job.id, None)))
            .collect()
    }

    async fn fail(&self, job: JobId, attempt: u32, failure: JobError) {
        let is_transient = failure.is_transient;
        if is_transient {
            // Otherwise all attempts would fail before a standby has taken over.
            sleep(RETRY_INTERVAL * 2 * attempt.saturating_sub(1)).await;
        }
        let error = Box::new(godwit_control_plane::state::truncate_error(failure.into()));
        // If the job has ended, this is rejected.
        let fail = BackupCommand::FailJob {
            job,
            attempt,
            error,
            is_transient,
        };
        if self.commit(fail).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Proposes a command until the cluster has decided on it, and waits until this node has applied it.
    async fn commit(&self, command: BackupCommand) -> Result<(), CodedError> {
        let command = Command::Backup(command);
        loop {
            match self.log.propose_as_node(command.clone()).await {
                Ok(applied) => {
                    let is_applied = |state: &State| state.revision() >= applied.revision;
                    self.log.learn(Duration::from_secs(30), is_applied).await;
                    return Ok(());
                }
                Err(error) if error.code() == ErrorCode::NoQuorum => sleep(RETRY_INTERVAL).await,
                Err(error) => return Err(error),
            }
        }
    }

    fn active(&self) -> MutexGuard<'_, BTreeMap<JobId, JobProgress>> {
        locked(&self.active)
    }
}

/// The first `max_chars` characters of `text` that are not control characters.
fn printable(text: &str, max_chars: usize) -> String {
    let printable = text.chars().filter(|c| !c.is_control());
    printable.take(max_chars).collect()
}

fn other_error(error: impl std::error::Error) -> CodedError {
    CodedError::from_error(ErrorCode::Other, &error)
}
