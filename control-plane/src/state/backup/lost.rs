//! A lost backup may leave no trace in its target, so the log has the loss until an administrator accepts it (BAK-39).

use godwit_proto::cluster::{
    BackupRecord, BackupRef, BackupStatus, BackupTarget, EventKind, LostBackup, ObjectRef,
    TargetBackups, limits,
};
use godwit_proto::id::{GuestId, JobId, TargetId, Timestamp};

use super::health::{remaining_error, status_in};
use crate::state::{Context, Refusal, State, check};

impl State {
    fn update_status(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        target: TargetId,
        update: impl FnOnce(&mut TargetBackups),
    ) {
        if let Some(mut guest) = self.guest(id).cloned() {
            let backups = guest.backups.get_or_insert_default();
            update(status_in(backups, target));
            backups.last_error = remaining_error(backups);
            self.put_guest(context, guest);
        }
    }

    /// Ends any report that `backup` is missing.
    pub(super) fn note_found(&mut self, context: &Context<'_>, id: TargetId, backup: &BackupRef) {
        // The failure of a later backup stays.
        let error = Some(missing_error(&backup.id));
        let backups = self
            .guest(backup.guest)
            .and_then(|guest| guest.backups.as_ref());
        if backups.is_some_and(|all| {
            all.targets
                .iter()
                .any(|one| one.target == id && one.last_error == error)
        }) {
            self.update_status(context, backup.guest, id, |status| status.last_error = None);
        }

        let names = |target: &BackupTarget, backup: &BackupRef| {
            target.lost.iter().any(|one| one.id == backup.id)
        };
        let Some(mut target) = self
            .object(id)
            .filter(|target| names(target, backup))
            .cloned()
        else {
            return;
        };
        // A full list may stand for further losses.
        if target.lost.len() == LostBackup::MAX
            && let Some(BackupRecord { backup: next, .. }) =
                self.backup_records(id, None).rfind(|record| {
                    record.status == BackupStatus::Missing && !names(&target, &record.backup)
                })
        {
            target.lost.push(LostBackup {
                id: next.id.clone(),
                label: format!("{:.8} ({})", next.id, next.vm),
                expected: Some((next.guest.to_string(), next.time)),
            });
        }
        target.lost.retain(|one| one.id != backup.id);
        self.update_target(context, target);
    }

    fn is_last_backup(&self, record: &BackupRecord) -> bool {
        self.backup_records(record.target, Some(record.backup.guest))
            .rfind(|other| other.is_expected())
            .is_some_and(|last| last.key() == record.key())
    }

    /// Returns false if the backup was deleted while the job was looking, or was reported before.
    fn note_missing(&mut self, context: &Context<'_>, key: (TargetId, GuestId, Timestamp)) -> bool {
        let found = self.backup_records.get(&key);
        let Some(record) = found
            .filter(|record| record.status == BackupStatus::Stored)
            .cloned()
        else {
            return false;
        };
        let backup = &record.backup;
        self.put_backup_record(record.target, backup, BackupStatus::Missing);
        if self.is_last_backup(&record) {
            self.update_status(context, backup.guest, record.target, |status| {
                status
                    .last_error
                    .get_or_insert_with(|| missing_error(&backup.id));
            });
        }
        true
    }

    pub(super) fn report_lost(
        &mut self,
        context: &Context<'_>,
        job: JobId,
        attempt: u32,
        backups: &[LostBackup],
    ) -> Result<ObjectRef, Refusal> {
        let (_, mut target) = self.reporting_job(job, attempt)?;
        if backups.len() > LostBackup::MAX {
            return Err(Refusal::invalid("backups", "are too many"));
        }
        let mut texts = backups.iter().flat_map(|one| {
            let vm = one.expected.iter().map(|(vm, _)| vm);
            vm.chain([&one.id, &one.label])
        });
        texts.try_for_each(|text| check::text("backups", text))?;

        let (object, known) = (ObjectRef::Target(target.id), target.lost.len());
        for backup in backups {
            let is_new = backup.expected.as_ref().is_none_or(|(vm, time)| {
                vm.parse()
                    .is_ok_and(|guest| self.note_missing(context, (target.id, guest, *time)))
            });
            if is_new
                && target.lost.len() < LostBackup::MAX
                && target.lost.iter().all(|one| one.id != backup.id)
            {
                target.lost.push(backup.clone());
            }
        }
        if target.lost.len() > known {
            let message = format!(
                "backups are missing from backup target {}",
                target.meta.name
            );
            self.update_target(context, target);
            self.happened(context, object, EventKind::Failed, message);
        }
        Ok(object)
    }

    /// Ends the report of a target's lost backups, and returns a note that names them.
    pub(super) fn acknowledge_lost(
        &mut self,
        context: &Context<'_>,
        id: TargetId,
    ) -> Option<String> {
        let mut target = self.object::<BackupTarget>(id)?.clone();
        let mut note = format!(
            "warning: no longer reported as missing: {}; `godwit backup list` shows what was recovered",
            target.describe_lost()?
        );
        note.truncate(note.floor_char_boundary(limits::MAX_TEXT_BYTES));
        self.remove_backup_records(id, None, |status| status == BackupStatus::Missing);
        target.lost.clear();
        self.update_target(context, target);
        Some(note)
    }
}

fn missing_error(backup: &str) -> String {
    format!("backup {backup:.8} went missing from the target; make a new one")
}
