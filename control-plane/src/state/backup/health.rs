//! The last good backup of each VM in each target, and whether it is too old (BAK-28).

use std::collections::BTreeSet;

use godwit_proto::cluster::{
    BackupSchedule, BackupTarget, EventKind, Guest, GuestBackups, Job, JobPhase, ObjectRef,
    SchedulePlan, TargetBackups, Task, limits,
};
use godwit_proto::id::{GuestId, TargetId, Timestamp};

use super::targets::selects;
use crate::state::{Context, State, millis_between};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// A time that is further ahead comes from a wrong clock, and proves nothing.
const MAX_AHEAD_MS: u64 = 15 * MINUTE_MS;

/// The backups of a VM in one target.
#[derive(Clone, Copy, Debug)]
pub struct BackupHealth<'a> {
    /// The VM.
    pub guest: &'a Guest,
    /// `None` for a failure below feature level 4, whose target was not recorded.
    pub target: Option<&'a BackupTarget>,
    /// The moment that the last good backup shows.
    pub last_success: Option<Timestamp>,
    /// Why a backup has failed or was skipped since.
    pub error: Option<&'a str>,
    /// Whether a schedule should have made a newer backup.
    pub is_overdue: bool,
}

impl State {
    /// The backups that are failing or overdue. `now` is the caller's clock, because the cluster time may be the cause.
    #[must_use]
    pub fn backup_problems(&self, now: Timestamp) -> Vec<BackupHealth<'_>> {
        let all = self
            .guests()
            .flat_map(|guest| self.backup_health(guest, now));
        all.filter(|one| one.is_overdue || one.error.is_some())
            .collect()
    }

    /// One entry for each target that `guest` was backed up to, or should be.
    #[must_use]
    pub fn backup_health<'a>(&'a self, guest: &'a Guest, now: Timestamp) -> Vec<BackupHealth<'a>> {
        let schedules = Vec::from_iter(
            self.objects::<BackupSchedule>()
                .filter(|one| selects(&one.plan, guest)),
        );
        let backups = guest.backups.as_deref();
        let recorded = || backups.into_iter().flat_map(|backups| &backups.targets);
        let anywhere = backups.and_then(|backups| backups.last_success);
        let targets: BTreeSet<TargetId> = recorded()
            .map(|one| one.target)
            .chain(schedules.iter().map(|one| one.plan.target))
            .collect();
        let mut all = Vec::new();
        for target in targets {
            let status = recorded().find(|one| one.target == target);
            let mut health = BackupHealth {
                guest,
                target: self.object(target),
                last_success: status.and_then(|one| one.last_success),
                error: status.and_then(|one| one.last_error.as_deref()),
                is_overdue: false,
            };
            let known = health
                .last_success
                .or(anywhere.filter(|_| !self.has_level_4()));
            health.is_overdue = schedules
                .iter()
                .filter(|one| one.plan.target == target)
                .any(|schedule| {
                    let since =
                        known.unwrap_or_else(|| self.first_backup_awaited_since(&health, schedule));
                    millis_between(since, now) > max_age_ms(&schedule.plan)
                        || since
                            .max(schedule.last_due)
                            .as_millis()
                            .saturating_sub(now.as_millis())
                            > MAX_AHEAD_MS
                });
            all.push(health);
        }
        let error = backups.and_then(|backups| backups.last_error.as_deref());
        if error.is_some() && all.iter().all(|one| one.error.is_none()) {
            all.push(BackupHealth {
                guest,
                target: None,
                last_success: anywhere,
                error,
                is_overdue: false,
            });
        }
        all
    }

    /// Each run leaves a success, an error or a job. Without any, the schedule has selected the VM only since its last run.
    fn first_backup_awaited_since(
        &self,
        health: &BackupHealth<'_>,
        schedule: &BackupSchedule,
    ) -> Timestamp {
        let since = match health.error {
            Some(_) => schedule.meta.created,
            None => schedule.last_due,
        };
        let jobs = self.jobs_of(health.guest.id).filter(
            |job| matches!(job.task, Task::Backup { target, .. } if target == schedule.plan.target),
        );
        jobs.map(|job| job.meta.created)
            .fold(since, Ord::min)
            .max(health.guest.meta.created)
    }

    /// Records that `job` has made a backup of the moment `taken`.
    pub(super) fn note_good_backup(
        &self,
        context: &Context<'_>,
        job: &Job,
        taken: Timestamp,
        backups: &mut GuestBackups,
    ) {
        let Some(target) = job.task.target().filter(|_| self.has_level_4()) else {
            (backups.last_success, backups.last_error) =
                (backups.last_success.max(Some(taken)), None);
            return;
        };
        let status = status_in(backups, target);
        // The clock of the job's node may be wrong.
        let taken = Some(taken.max(job.since).min(context.now));
        (status.last_success, status.last_error) = (taken, None);
        (backups.last_success, backups.last_error) = (taken, remaining_error(backups));
    }

    pub(super) fn note_failed_backup(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        target: TargetId,
        reason: &str,
    ) {
        let Some(mut guest) = self.guest(id).cloned() else {
            return;
        };
        let reason = &reason[..reason.floor_char_boundary(limits::MAX_TEXT_BYTES)];
        let message = format!("backup of VM {} failed: {reason}", guest.meta.name);
        let backups = guest.backups.get_or_insert_default();
        backups.last_error = Some(reason.into());
        if self.has_level_4() {
            status_in(backups, target).last_error = Some(reason.into());
        }
        self.put_guest(context, guest);
        self.happened(context, ObjectRef::Guest(id), EventKind::Failed, message);
    }

    pub(super) fn forget_backups_in(&mut self, context: &Context<'_>, target: TargetId) {
        self.remove_backup_records(target, None, |_| true);
        let has_status = |guest: &&Guest| {
            guest
                .backups
                .iter()
                .flat_map(|backups| &backups.targets)
                .any(|one| one.target == target)
        };
        for mut guest in Vec::from_iter(self.guests().filter(has_status).cloned()) {
            let backups = guest.backups.get_or_insert_default();
            backups.targets.retain(|one| one.target != target);
            backups.last_error = remaining_error(backups);
            self.put_guest(context, guest);
        }
    }

    /// Whether `job` is the last verification or prune of its target, and has failed. Forgetting it would end its alert.
    pub(super) fn is_unresolved_failure(&self, job: &Job) -> bool {
        let is_later = |other: &Job| {
            other.meta.revision > job.meta.revision
                && other.meta.name == job.meta.name
                && other.phase.is_finished()
        };
        self.has_level_4()
            && matches!(job.phase, JobPhase::Failed(_))
            && matches!(job.task, Task::Verify { target, .. } | Task::Prune { target, .. } if self.object::<BackupTarget>(target).is_some())
            && !self.objects::<Job>().any(is_later)
    }
}

pub(super) fn status_in(backups: &mut GuestBackups, target: TargetId) -> &mut TargetBackups {
    let all = &mut backups.targets;
    let index = all
        .iter()
        .position(|one| one.target == target)
        .unwrap_or(all.len());
    if index == all.len() {
        all.push(TargetBackups {
            target,
            last_success: None,
            last_error: None,
            last: None,
            deleted: Vec::new(),
        });
    }
    &mut all[index]
}

pub(super) fn remaining_error(backups: &GuestBackups) -> Option<String> {
    backups
        .targets
        .iter()
        .find_map(|one| one.last_error.clone())
}

/// The longest interval between two runs, plus time for the backup itself and for the end of daylight saving time.
fn max_age_ms(plan: &SchedulePlan) -> u64 {
    // Two weeks include the interval across a weekend.
    let days = (0..14_u64).filter(|day| plan.weekdays & (1 << (day % 7)) != 0);
    let mut runs = Vec::from_iter(days.flat_map(|day| {
        plan.minutes
            .iter()
            .map(move |minute| day * DAY_MS + u64::from(*minute) * MINUTE_MS)
    }));
    runs.sort_unstable();
    let interval = runs
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .max()
        .unwrap_or(DAY_MS);
    interval + (interval / 2).clamp(2 * HOUR_MS, DAY_MS)
}
