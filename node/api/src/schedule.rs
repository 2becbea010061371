//! When a backup schedule is due.

use godwit_backup::calendar::{Times, time_zone};
use godwit_control_plane::state::State;
use godwit_proto::api::TargetBackupStatus;
use godwit_proto::cluster::{BackupSchedule, Guest};
use godwit_proto::id::Timestamp;

/// A run that starts later than this counts as missed.
pub(super) const MISSED_AFTER_MS: u64 = 15 * 60_000;

fn search(
    schedule: &BackupSchedule,
    from: Timestamp,
    find: fn(&Times<'_>, jiff::Timestamp) -> Option<jiff::Timestamp>,
) -> Option<Timestamp> {
    let plan = &schedule.plan;
    let times = Times {
        minutes: &plan.minutes,
        weekdays: plan.weekdays,
        zone: time_zone(&plan.time_zone)?,
    };
    let found = find(
        &times,
        jiff::Timestamp::from_millisecond(from.as_millis().try_into().ok()?).ok()?,
    )?;
    Some(Timestamp::from_millis(
        found.as_millisecond().try_into().ok()?,
    ))
}

/// The first run that has not started; `None` if this node lacks the time zone.
pub(super) fn next_run(schedule: &BackupSchedule) -> Option<Timestamp> {
    search(schedule, schedule.last_due, |times, from| {
        times.next_after(from)
    })
}

/// The run to start at `now`, if any, and the first run that was missed. Several missed runs result in one.
#[must_use]
pub fn due_run(
    schedule: &BackupSchedule,
    now: Timestamp,
) -> Option<(Timestamp, Option<Timestamp>)> {
    let first = next_run(schedule).filter(|first| *first <= now)?;
    #[expect(
        clippy::redundant_closure_for_method_calls,
        reason = "the method is not generic over the lifetime"
    )]
    let due = search(schedule, now, |times, from| times.last_until(from))?;
    Some((
        due,
        Some(first)
            .filter(|first| *first != due || now.as_millis() - first.as_millis() > MISSED_AFTER_MS),
    ))
}

/// The backup status of `guest` in each target.
pub(super) fn target_statuses(state: &State, guest: &Guest) -> Vec<TargetBackupStatus> {
    let all = state
        .backup_health(guest, crate::service::now())
        .into_iter();
    all.filter(|_| state.has_level_4())
        .filter_map(|one| {
            Some(TargetBackupStatus {
                target: one.target?.meta.name.clone(),
                last_success: one.last_success.map(Into::into),
                last_error: one.error.map(Into::into),
                overdue: one.is_overdue,
            })
        })
        .collect()
}
