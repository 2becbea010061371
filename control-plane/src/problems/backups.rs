//! Problems of backups and their repositories.

use std::cmp::Reverse;

use godwit_proto::api::{ProblemKind as Kind, Time};
use godwit_proto::cluster::{BackupTarget, Job, JobPhase, ObjectRef, TargetDamage, Task};
use godwit_proto::codes::ErrorCode;
use godwit_proto::id::Timestamp;

use super::Problem;
use crate::state::State;

pub(super) fn add(state: &State, now: Timestamp, found: &mut Vec<Problem>) {
    for health in state.backup_problems(now) {
        let problem = |kind| match health.target {
            Some(target) => Problem::of(kind, health.guest).on("target", &target.meta.name),
            None => Problem::of(kind, health.guest),
        };
        found.extend(
            health
                .error
                .map(|error| problem(Kind::BackupFailed).because(error)),
        );
        if health.is_overdue {
            found.push(
                problem(Kind::BackupOld).because(&match health.last_success {
                    Some(time) => format!("the last good one is from {}", Time(time)),
                    None => "there is no good one yet".into(),
                }),
            );
        }
    }
    for target in state.objects::<BackupTarget>() {
        if let Some(names) = target.describe_lost() {
            found.push(Problem::of(Kind::BackupLost, target).because(&names));
        }
        let Some(damage) = &target.damage else {
            continue;
        };
        // An alert for each file, so that one that was accepted does not hide the next.
        for file in &damage.absent {
            let (noun, risk) = match file.as_str() {
                TargetDamage::CATALOG => (
                    "folder",
                    "could not be written, so the loss of a backup could go unnoticed; first make it writable",
                ),
                _ if file.starts_with("keys/") => (
                    "file",
                    "is gone, so your password may no longer open the backups",
                ),
                _ => (
                    "file",
                    "is gone, so a later prune may delete the data of that backup",
                ),
            };
            let mut problem = Problem::of(Kind::RepositoryFileMissing, target);
            problem.key.part.clone_from(file);
            found.push(problem.because(&format!("the {noun} {file} {risk}")));
        }
        if damage.is_certain() {
            let detail = match damage.backups.is_empty() {
                true => format!("these files need a repair: {}", damage.files.join(", ")),
                false => format!(
                    "these backups cannot be restored: {}",
                    damage.backups.join(", ")
                ),
            };
            found.push(Problem::of(Kind::RepositoryDamaged, target).because(&detail));
        }
    }
    let is_maintenance = |job: &&Job| {
        job.phase.is_finished()
            && !is_canceled(job)
            && matches!(
                job.task,
                Task::Verify { .. } | Task::Prune { .. } | Task::BootTest(_)
            )
    };
    let mut latest: Vec<&Job> = state.objects::<Job>().filter(is_maintenance).collect();
    latest.sort_by_key(|job| (&job.meta.name, Reverse(job.meta.revision)));
    latest.dedup_by_key(|job| &job.meta.name);
    for job in latest {
        let target = job
            .task
            .target()
            .and_then(|id| state.object::<BackupTarget>(id));
        if let (JobPhase::Failed(error), Some(target)) = (&job.phase, target) {
            // Each run is a new job, but the same problem.
            let mut problem = Problem::new(
                Kind::BackupMaintenanceFailed,
                ObjectRef::Target(target.id),
                &job.meta.name,
            );
            problem.key.part.clone_from(&job.meta.name);
            found.push(problem.because(&error.message));
        }
    }
}

fn is_canceled(job: &Job) -> bool {
    matches!(&job.phase, JobPhase::Failed(error) if error.code() == ErrorCode::Cancelled)
}
