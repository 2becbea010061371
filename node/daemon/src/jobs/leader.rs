//! The leader's part: triggers schedules, ends the jobs and resizes that no node will finish, and cleans up after boot tests.
//! Other nodes only check the cluster time, on which the schedules depend.

use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_control_plane::controller::JobWatch;
use godwit_control_plane::state::State;
use godwit_proto::cluster::{BackupCommand, BackupSchedule, Command};
use godwit_proto::codes::ErrorCode;

use super::Jobs;
use crate::host::clock::now_millis;
use crate::host::poll::next_poll;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after the leader's clock has disagreed with this node's.
const CORRECTION_INTERVAL: Duration = Duration::from_secs(30);
/// 2025-01-01. After a power cut, hosts without a clock battery agree on a time before it.
const EARLIEST_CLOCK_MS: u64 = 1_735_689_600_000;

impl Jobs {
    pub(crate) async fn lead(self: Arc<Self>) {
        let (began, mut watch) = (Instant::now(), JobWatch::default());
        let mut correct_from = began;
        loop {
            next_poll(POLL_INTERVAL).await;
            if Instant::now() >= correct_from
                && now_millis().as_millis() >= EARLIEST_CLOCK_MS
                && let Some(command) = self
                    .log
                    .with_state(|state| state.time_correction(self.me, now_millis()))
                && let Err(error) = self.log.propose_as_node(Command::Cluster(command)).await
                && error.code() != ErrorCode::NoQuorum
            {
                tracing::debug!(%error, "cannot set the cluster time back");
                correct_from = Instant::now() + CORRECTION_INTERVAL;
            }
            if !self.replica.role().borrow().am_leader {
                watch = JobWatch::default();
                continue;
            }
            let due = self
                .log
                .with_state(|state| [triggers(state), watch.failures(began.elapsed(), state)]);
            for command in due.into_iter().flatten() {
                if let Err(error) = self.log.propose_as_node(Command::Backup(command)).await {
                    tracing::debug!(%error, "cannot trigger a schedule or end a job yet");
                }
            }
            for command in self
                .log
                .with_state(|state| state.overdue_resizes(now_millis()))
            {
                if let Err(error) = self.log.propose_as_node(Command::Resource(command)).await {
                    tracing::debug!(%error, "cannot end an overdue resize yet");
                }
            }
            self.remove_leftover_test_vms().await;
        }
    }
}

fn triggers(state: &State) -> Vec<BackupCommand> {
    let mut commands = Vec::new();
    for schedule in state.objects::<BackupSchedule>() {
        if let Some((due, missed)) = godwit_api::due_run(schedule, now_millis()) {
            commands.push(BackupCommand::Trigger {
                schedule: schedule.id,
                due,
                missed,
            });
        }
    }
    commands
}
