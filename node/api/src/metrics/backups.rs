//! Metrics about backups, from the cluster's state.

use std::fmt;

use godwit_control_plane::state::State;
use godwit_proto::cluster::{BackupSchedule, Job, JobPhase, Task};
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;

use crate::schedule::{MISSED_AFTER_MS, next_run};
use crate::service::now;

const BY_TARGET: [(&str, &str); 3] = [
    (
        "backup_target_last_success_timestamp_seconds",
        "Time that a VM's last good backup in a target shows; labeled by VM and target",
    ),
    (
        "backup_target_failed",
        "1 if a VM's last backup to a target failed or was skipped; labeled by VM and target",
    ),
    (
        "backup_target_overdue",
        "1 if a VM's last good backup in a target is too old for its schedule; labeled by VM and target",
    ),
];

/// The value of each series, by its label.
#[derive(Default)]
pub(super) struct BackupMetrics {
    last_success: Vec<(String, u64)>,
    failed: Vec<(String, u64)>,
    overdue: Vec<(String, u64)>,
    maintenance_failed: Vec<(String, u64)>,
    /// The VM, the target, and a value for each of [`BY_TARGET`].
    by_target: Vec<(String, String, [Option<u64>; 3])>,
}

impl BackupMetrics {
    pub(super) fn of(state: &State) -> Self {
        let mut metrics = Self::default();
        for (name, backups) in state
            .guests()
            .filter_map(|guest| Some((&guest.meta.name, guest.backups.as_ref()?)))
        {
            metrics.last_success.extend(
                backups
                    .last_success
                    .map(|time| (name.clone(), time.as_millis() / 1000)),
            );
            metrics
                .failed
                .push((name.clone(), backups.last_error.is_some().into()));
        }
        let now = now();
        for one in state
            .guests()
            .flat_map(|guest| state.backup_health(guest, now))
        {
            let values = [
                one.last_success.map(|time| time.as_millis() / 1000),
                Some(one.error.is_some().into()),
                Some(one.is_overdue.into()),
            ];
            metrics.by_target.extend(one.target.map(|target| {
                (
                    one.guest.meta.name.clone(),
                    target.meta.name.clone(),
                    values,
                )
            }));
        }
        for schedule in state.objects::<BackupSchedule>() {
            let is_overdue = next_run(schedule)
                .is_none_or(|next| next.as_millis() + MISSED_AFTER_MS < now.as_millis())
                || schedule.last_due.as_millis() > now.as_millis() + MISSED_AFTER_MS;
            metrics
                .overdue
                .push((schedule.meta.name.clone(), is_overdue.into()));
        }
        let is_maintenance = |job: &&Job| {
            job.phase.is_finished()
                && matches!(
                    job.task,
                    Task::Verify { .. }
                        | Task::Repair { .. }
                        | Task::Prune { .. }
                        | Task::BootTest(_)
                )
        };
        let mut jobs: Vec<&Job> = state.objects::<Job>().filter(is_maintenance).collect();
        jobs.sort_by_key(|job| (&job.meta.name, std::cmp::Reverse(job.meta.revision)));
        jobs.dedup_by_key(|job| &job.meta.name);
        metrics.maintenance_failed.extend(jobs.iter().map(|job| {
            (
                job.meta.name.clone(),
                matches!(job.phase, JobPhase::Failed(_)).into(),
            )
        }));
        metrics
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help, label, series) in [
            (
                "backup_last_success_timestamp_seconds",
                "Time that a VM's last good backup shows; labeled by VM",
                "guest",
                &self.last_success,
            ),
            (
                "backup_failed",
                "1 if a VM's last backup to any target failed or was skipped; labeled by VM",
                "guest",
                &self.failed,
            ),
            (
                "backup_schedule_overdue",
                "1 if a schedule's run is more than 15 minutes late, or its last run is dated in the future; labeled by schedule",
                "schedule",
                &self.overdue,
            ),
            (
                "backup_maintenance_failed",
                "1 if the last verification, boot test, repair or prune failed; labeled by job name",
                "name",
                &self.maintenance_failed,
            ),
        ] {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (object, value) in series {
                ConstGauge::new(value.cast_signed())
                    .encode(metric.encode_family(&[(label, object.as_str())])?)?;
            }
        }
        for (index, (name, help)) in BY_TARGET.into_iter().enumerate() {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (guest, target, values) in &self.by_target {
                if let Some(value) = values[index] {
                    let labels = [("guest", guest.as_str()), ("target", target.as_str())];
                    ConstGauge::new(value.cast_signed()).encode(metric.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}
