//! The leader's part: triggers schedules, ends the jobs that no node will finish, and cleans up after boot tests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::state::{JobPlace, State};
use godwit_proto::cluster::{BackupCommand, BackupSchedule, Command, JobPhase};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::JobId;

use super::{Jobs, now};
use crate::host::poll::next_poll;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a queued job waits for a node to return, which is enough for a failover.
const PLACE_TIMEOUT: Duration = Duration::from_secs(120);

impl Jobs {
    pub(crate) async fn lead(self: Arc<Self>) {
        let mut unplaced = BTreeMap::new();
        loop {
            next_poll(POLL_INTERVAL).await;
            if !self.replica.role().borrow().am_leader {
                unplaced.clear();
                continue;
            }
            for command in self.log.with_state(|state| due(state, &mut unplaced)) {
                if let Err(error) = self.log.propose_as_node(Command::Backup(command)).await {
                    tracing::debug!(%error, "cannot trigger a schedule or end a job yet");
                }
            }
            self.remove_leftover_test_vms().await;
        }
    }
}

/// `unplaced` has the time since which each queued job has had no node.
fn due(state: &State, unplaced: &mut BTreeMap<JobId, Instant>) -> Vec<BackupCommand> {
    let mut commands = Vec::new();
    for schedule in state.objects::<BackupSchedule>() {
        if let Some((due, missed)) = godwit_api::due_run(schedule, now()) {
            commands.push(BackupCommand::Trigger {
                schedule: schedule.id,
                due,
                missed,
            });
        }
    }
    let before = std::mem::take(unplaced);
    for job in state.unfinished_jobs() {
        let reason = match &job.phase {
            JobPhase::Running if job.node.is_some_and(|node| state.holds_lease(node)) => continue,
            JobPhase::Running => "the node that ran the job was lost".into(),
            _ => {
                let JobPlace::Nowhere(reason) = state.place_of_task(job.id, &job.task) else {
                    continue;
                };
                let since = *unplaced
                    .entry(job.id)
                    .or_insert(before.get(&job.id).copied().unwrap_or_else(Instant::now));
                if since.elapsed() < PLACE_TIMEOUT {
                    continue;
                }
                reason
            }
        };
        let error = Box::new(
            CodedError::new(ErrorCode::NodeNotReady, reason)
                .with_fix("start the node, then try again"),
        );
        commands.push(BackupCommand::FailJob {
            job: job.id,
            attempt: job.attempt,
            error,
            is_transient: true,
        });
    }
    commands
}
