//! A lost backup may leave no trace in its target, so the log has the loss until an administrator's repair (BAK-39).

use godwit_proto::cluster::{
    BackupTarget, EventKind, Guest, LastBackup, LastBackupChange, LostBackup, ObjectRef,
    TargetBackups, limits,
};
use godwit_proto::id::{GuestId, JobId, TargetId};

use super::health::{remaining_error, status_in};
use crate::state::{Context, Refusal, State, check};

impl State {
    /// The last backup that each VM should have in `target`.
    pub fn last_backups(&self, target: TargetId) -> impl Iterator<Item = (&Guest, &LastBackup)> {
        self.guests().filter_map(move |guest| {
            let mut all = guest.backups.as_ref()?.targets.iter();
            Some((guest, all.find(|one| one.target == target)?.last.as_ref()?))
        })
    }

    /// The VM whose last backup in `target` is `backup`, and whether that is known to be missing.
    fn guest_with_last_backup(&self, target: TargetId, backup: &str) -> Option<(GuestId, bool)> {
        self.last_backups(target)
            .find_map(|(guest, last)| (last.id == backup).then_some((guest.id, last.is_missing)))
    }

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

    pub(super) fn change_last_backup(
        &mut self,
        context: &Context<'_>,
        change: &LastBackupChange,
    ) -> Result<ObjectRef, Refusal> {
        self.table::<BackupTarget>().want(change.target)?;
        let mut remaining = change.remaining.iter().take(LastBackupChange::MAX);
        remaining
            .clone()
            .try_for_each(|one| check::text("backup", &one.id))?;
        self.update_status(context, change.guest, change.target, |status| {
            let Some(time) = change.deleted else {
                let all = remaining.cloned().chain(status.last.take());
                status.last = all.max_by_key(|one| one.time);
                return;
            };
            let knows_all = status.deleted.len() < LastBackupChange::MAX;
            if knows_all && !status.deleted.contains(&time) {
                status.deleted.push(time);
            }
            if status.last.as_ref().is_some_and(|last| last.time == time) {
                status.last = remaining
                    .find(|one| knows_all && !status.deleted.contains(&one.time))
                    .cloned();
            }
        });
        Ok(ObjectRef::Guest(change.guest))
    }

    pub(super) fn report_found(
        &mut self,
        context: &Context<'_>,
        job: JobId,
        attempt: u32,
        backup: &str,
    ) -> Result<ObjectRef, Refusal> {
        let (_, mut target) = self.reporting_job(job, attempt)?;
        let object = ObjectRef::Target(target.id);
        if let Some((guest, true)) = self.guest_with_last_backup(target.id, backup) {
            self.update_status(context, guest, target.id, |status| {
                status
                    .last
                    .iter_mut()
                    .for_each(|last| last.is_missing = false);
                // The failure of a later backup stays.
                status
                    .last_error
                    .take_if(|error| *error == missing_error(backup));
            });
        }
        // A full list may stand for further losses.
        if target.lost.len() < LostBackup::MAX {
            target.lost.retain(|one| one.id != backup);
            self.update_target(context, target);
        }
        Ok(object)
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
            match self.guest_with_last_backup(target.id, &backup.id) {
                Some((_, true)) => continue,
                Some((guest, false)) => {
                    self.update_status(context, guest, target.id, |status| {
                        status
                            .last
                            .iter_mut()
                            .for_each(|last| last.is_missing = true);
                        status
                            .last_error
                            .get_or_insert_with(|| missing_error(&backup.id));
                    });
                }
                // A user has deleted it while the job was looking, or it was reported before.
                None if backup.expected.is_some() => continue,
                None => {}
            }
            if target.lost.len() < LostBackup::MAX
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
        let missing = self.last_backups(id).filter(|(_, last)| last.is_missing);
        for guest in Vec::from_iter(missing.map(|(guest, _)| guest.id)) {
            self.update_status(context, guest, id, |status| status.last = None);
        }
        target.lost.clear();
        self.update_target(context, target);
        Some(note)
    }
}

fn missing_error(backup: &str) -> String {
    format!("backup {backup:.8} went missing from the target; make a new one")
}
