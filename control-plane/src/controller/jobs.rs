//! Ends the jobs that no node will finish.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::{BackupCommand, JobPhase};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::JobId;

use crate::state::{JobPlace, State};

/// How long a queued job waits for a node to return, which is enough for a failover.
const PLACE_TIMEOUT: Duration = Duration::from_secs(120);

/// What one leader remembers about jobs.
#[derive(Clone, Debug, Default)]
pub struct JobWatch {
    /// The time since which each queued job has had no node.
    unplaced: BTreeMap<JobId, Duration>,
}

impl JobWatch {
    /// The commands that fail the jobs without a node. `now` is this machine's monotonic clock.
    pub fn failures(&mut self, now: Duration, state: &State) -> Vec<BackupCommand> {
        let (before, mut commands) = (std::mem::take(&mut self.unplaced), Vec::new());
        for job in state.unfinished_jobs() {
            let reason = match &job.phase {
                JobPhase::Running if job.node.is_some_and(|node| state.holds_lease(node)) => {
                    continue;
                }
                JobPhase::Running => "the node that ran the job was lost".into(),
                _ => {
                    let JobPlace::Nowhere(reason) = state.place_of_task(job.id, &job.task) else {
                        continue;
                    };
                    let since = before.get(&job.id).copied().unwrap_or(now);
                    self.unplaced.insert(job.id, since);
                    if now < since + PLACE_TIMEOUT {
                        continue;
                    }
                    reason
                }
            };
            let error = CodedError::new(ErrorCode::NodeNotReady, reason)
                .with_fix("start the node, then try again");
            commands.push(BackupCommand::FailJob {
                job: job.id,
                attempt: job.attempt,
                error: Box::new(error),
                is_transient: true,
            });
        }
        commands
    }
}
