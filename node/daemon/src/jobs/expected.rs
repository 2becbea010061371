//! Keeps the cluster's records of backups in step with what a job finds in its target (BAK-39).

use godwit_backup::Expected;
use godwit_control_plane::state::State;
use godwit_proto::api::Backup;
use godwit_proto::cluster::{BackupCommand, BackupRef, BackupStatus, BackupTarget, Job, Task};
use godwit_proto::codes::CodedError;

use super::Jobs;

/// The backups that the target should have of the task's VM, or of all VMs. `None` if the cluster keeps no records.
pub(super) fn backups(state: &State, task: &Task) -> Option<Vec<Expected>> {
    let target = task.target().filter(|_| state.has_level_4())?;
    let records = state.backup_records(target, task.guest());
    let expected = records
        .filter(|record| record.is_expected())
        .filter_map(|record| {
            let backup = &record.backup;
            Some(Expected {
                id: backup.id.parse().ok()?,
                time: jiff::Timestamp::from_millisecond(backup.time.as_millis().cast_signed())
                    .ok()?,
                vm_id: backup.guest.to_string(),
                vm: backup.vm.clone(),
                is_missing: record.status == BackupStatus::Missing,
            })
        });
    Some(expected.collect())
}

/// Whether any backup in the task's target is reported as lost, even one without a record.
pub(super) fn has_lost(state: &State, task: &Task) -> bool {
    let target = task
        .target()
        .and_then(|id| state.object::<BackupTarget>(id));
    target.is_some_and(|target| !target.lost.is_empty())
}

impl Jobs {
    pub(super) fn mark_foreign(&self, backups: &mut [Backup]) {
        let own = self.cluster.to_string();
        for source in backups.iter_mut().map(|backup| &mut backup.source) {
            source.foreign = source
                .cluster
                .as_ref()
                .is_some_and(|cluster| cluster.id != own);
        }
    }

    /// Commits what is new about the `listed` backups.
    pub(super) async fn report_backups(
        &self,
        job: &Job,
        mut listed: Vec<Backup>,
        are_expired: bool,
    ) -> Result<(), CodedError> {
        self.mark_foreign(&mut listed);
        let changed = self.log.with_state(|state| {
            let target = job.task.target().filter(|_| state.has_level_4())?;
            let mut own = state.own_backups(target, &listed);
            own.retain(|one| {
                job.task.guest().is_none_or(|guest| guest == one.guest)
                    && (are_expired || state.needs_backup_report(job, target, one))
            });
            Some(own)
        });
        for part in changed.unwrap_or_default().chunks(BackupRef::MAX) {
            self.commit(BackupCommand::ReportBackups {
                job: job.id,
                attempt: job.attempt,
                backups: part.to_vec(),
                are_expired,
            })
            .await?;
        }
        Ok(())
    }
}
