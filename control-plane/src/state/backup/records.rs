//! The backups that each target should have (BAK-39).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use godwit_proto::cluster::{
    BackupRecord, BackupRef, BackupStatus, BackupTarget, Job, JobResult, ObjectRef, Task, limits,
};
use godwit_proto::id::{GuestId, JobId, TargetId, Timestamp};

use crate::state::{Context, Refusal, State, check};

/// For how long the record of a deleted backup stays, so that a job that has listed it earlier does not record it again.
const DELETED_MS: u64 = 24 * 3_600_000;

type Key = (TargetId, GuestId, Timestamp);
pub(in crate::state) type Records = BTreeMap<Key, Arc<BackupRecord>>;

fn keys(target: TargetId, guest: Option<GuestId>) -> RangeInclusive<Key> {
    let key = |byte, time| {
        (
            target,
            guest.unwrap_or(GuestId::from_bytes([byte; 16])),
            Timestamp::from_millis(time),
        )
    };
    key(0, 0)..=key(u8::MAX, u64::MAX)
}

fn address(target: &BackupTarget) -> [&str; 2] {
    let endpoint = target.access.endpoint.as_deref().unwrap_or_default();
    [endpoint, &target.access.location].map(|part| part.trim_end_matches('/'))
}

pub(super) fn check_backup(backup: &BackupRef) -> Result<(), Refusal> {
    [&backup.id, &backup.vm].into_iter().try_for_each(|text| {
        match text.len() <= BackupRef::MAX_TEXT_BYTES {
            true => check::text("backup", text),
            false => Err(Refusal::invalid("backup", "has too long an ID or name")),
        }
    })
}

impl State {
    /// The records of the backups in `target`, of one VM or of all, by VM and time.
    pub fn backup_records(
        &self,
        target: TargetId,
        guest: Option<GuestId>,
    ) -> impl DoubleEndedIterator<Item = &BackupRecord> {
        self.backup_records
            .range(keys(target, guest))
            .map(|(_, record)| &**record)
    }

    fn backup_record(&self, target: TargetId, backup: &BackupRef) -> Option<&BackupRecord> {
        Some(
            self.backup_records
                .get(&(target, backup.guest, backup.time))?,
        )
    }

    pub(in crate::state) fn has_most_backup_records(&self) -> bool {
        self.backup_records.len() >= limits::MAX_BACKUP_RECORDS
    }

    /// Whether the records may change if `job` reports that `target` has `backup`.
    #[must_use]
    pub fn needs_backup_report(&self, job: &Job, target: TargetId, backup: &BackupRef) -> bool {
        match self.backup_record(target, backup) {
            None => !self.has_most_backup_records(),
            Some(record) => match record.status {
                BackupStatus::Stored => record.backup.id != backup.id,
                BackupStatus::Missing => true,
                BackupStatus::Deleted(since) => since < job.since,
            },
        }
    }

    pub(super) fn put_backup_record(
        &mut self,
        target: TargetId,
        backup: &BackupRef,
        status: BackupStatus,
    ) {
        if !self.has_most_backup_records() || self.backup_record(target, backup).is_some() {
            let record = BackupRecord {
                target,
                backup: backup.clone(),
                status,
            };
            self.backup_records.insert(record.key(), record.into());
        }
    }

    pub(super) fn remove_backup_records(
        &mut self,
        target: TargetId,
        guest: Option<GuestId>,
        is_obsolete: impl Fn(BackupStatus) -> bool,
    ) {
        let obsolete = self
            .backup_records(target, guest)
            .filter(|record| is_obsolete(record.status));
        for key in Vec::from_iter(obsolete.map(BackupRecord::key)) {
            self.backup_records.remove(&key);
        }
    }

    /// Removes the records of the backups that were deleted long enough ago, in every target.
    pub(super) fn expire_backup_records(&mut self, context: &Context<'_>, guest: Option<GuestId>) {
        let limit = context.now.as_millis().saturating_sub(DELETED_MS);
        let has_expired =
            |status| matches!(status, BackupStatus::Deleted(since) if since.as_millis() < limit);
        for target in Vec::from_iter(self.objects::<BackupTarget>().map(|target| target.id)) {
            self.remove_backup_records(target, guest, has_expired);
        }
    }

    pub(super) fn record_new_backup(
        &mut self,
        context: &Context<'_>,
        (target, guest, time): Key,
        result: &JobResult,
    ) -> Result<(), Refusal> {
        if let Some(id) = result.backup.clone().filter(|_| self.has_level_4()) {
            let vm = self.guests.want(guest)?.meta.name.clone();
            let backup = BackupRef {
                guest,
                time,
                id,
                vm,
            };
            check_backup(&backup)?;
            self.expire_backup_records(context, Some(guest));
            // A user may be deleting it already.
            if self
                .backup_record(target, &backup)
                .is_none_or(BackupRecord::is_expected)
            {
                self.record_listed(context, target, &backup, BackupStatus::Stored);
            }
        }
        Ok(())
    }

    /// Sets the status of a backup that `target` has, which ends any report of its loss.
    fn record_listed(
        &mut self,
        context: &Context<'_>,
        target: TargetId,
        backup: &BackupRef,
        status: BackupStatus,
    ) {
        let old = self
            .backup_record(target, backup)
            .map_or(backup, |old| &old.backup)
            .clone();
        self.put_backup_record(target, backup, status);
        self.note_found(context, target, &old);
    }

    /// As [`Self::record_listed`], also for other names of `target`. A mirror has the same repository ID, but its own files.
    fn record_deletion(
        &mut self,
        context: &Context<'_>,
        target: &BackupTarget,
        backup: &BackupRef,
        status: BackupStatus,
    ) {
        let same = self
            .objects::<BackupTarget>()
            .filter(|other| address(other) == address(target));
        for id in Vec::from_iter(same.map(|other| other.id)) {
            self.record_listed(context, id, backup, status);
        }
    }

    pub(super) fn report_backups(
        &mut self,
        context: &Context<'_>,
        (job, attempt): (JobId, u32),
        backups: &[BackupRef],
        are_expired: bool,
    ) -> Result<ObjectRef, Refusal> {
        let (job, target) = self.reporting_job(job, attempt)?;
        let fits = |backup: &BackupRef| match job.task {
            Task::Backup { guest, .. } => guest == backup.guest,
            Task::Verify { .. } | Task::Prune { .. } | Task::Repair { .. } => !are_expired,
            _ => false,
        };
        if backups.len() > BackupRef::MAX || !backups.iter().all(fits) {
            return Err(Refusal::invalid("backups", "do not fit the job"));
        }
        backups.iter().try_for_each(check_backup)?;
        // A backup job deletes expired backups, and its own if it fails. This job may have seen them.
        let concurrent = self.objects::<Job>().filter(|other| {
            other.id != job.id
                && other.task.target() == Some(target.id)
                && (!other.phase.is_finished() || other.meta.revision > job.meta.revision)
        });
        let busy = BTreeSet::from_iter(concurrent.filter_map(|other| other.task.source_guest()));
        for backup in backups {
            if are_expired {
                self.record_deletion(context, &target, backup, BackupStatus::Deleted(context.now));
                continue;
            }
            let is_idle = !busy.contains(&backup.guest);
            let is_stored = match self.backup_record(target.id, backup).map(|one| one.status) {
                None => is_idle,
                // The deletion has failed, or else it is announced again when it completes.
                Some(BackupStatus::Deleted(since)) => is_idle && since < job.since,
                Some(BackupStatus::Stored | BackupStatus::Missing) => true,
            };
            if is_stored {
                self.record_listed(context, target.id, backup, BackupStatus::Stored);
            }
        }
        Ok(ObjectRef::Target(target.id))
    }

    pub(super) fn announce_deletion(
        &mut self,
        context: &Context<'_>,
        target: TargetId,
        backup: &BackupRef,
        has_failed: bool,
    ) -> Result<ObjectRef, Refusal> {
        let target = self.table::<BackupTarget>().want(target)?.clone();
        check_backup(backup)?;
        let status = match has_failed {
            true => BackupStatus::Stored,
            false => BackupStatus::Deleted(context.now),
        };
        self.record_deletion(context, &target, backup, status);
        Ok(ObjectRef::Target(target.id))
    }
}
