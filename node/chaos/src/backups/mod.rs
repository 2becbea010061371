//! Backups of canaries: the steps on their target, and the record of every backup that must be restorable.

mod check;
pub(crate) mod faults;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use godwit_client::{Call, Client};
use godwit_proto::api::{
    BackupTarget, CreateBackup, CreateBackupSchedule, CreateBackupTarget, Guest, Job,
    RestoreFromBackup, Retention, Written,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Timestamp;

use self::faults::{DamagedFile, FileKind, Harm};
use crate::canary_disk::CanaryDisk;
use crate::copies::{await_job, export_permanent};
use crate::journal::Kind;
use crate::report::BackupCounts;
use crate::workload::{CANARY_LABEL, Failure, Target, Workload, require};

/// The name of the target and of its schedule, and its password.
pub(crate) const TARGET: &str = "chaos";
/// Deriving the key of a repository takes seconds on a busy machine.
const TARGET_TIMEOUT: Duration = Duration::from_secs(30);
/// The most times of day that a schedule can have.
const SCHEDULED_MINUTES: u64 = 96;

/// A step on the backup target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetStep {
    Damage(FileKind, Harm, usize),
    Unmount,
    Mount,
    /// Backs up all canaries every minute, and keeps this many backups of each.
    Schedule(u32),
}

impl TargetStep {
    pub(crate) const fn event_kind(self) -> Kind {
        match self {
            Self::Damage(..) | Self::Unmount => Kind::Fault,
            Self::Mount | Self::Schedule(_) => Kind::Operation,
        }
    }
}

/// What the run knows about its backups.
#[derive(Default)]
pub(crate) struct Backups {
    /// Where the repository goes.
    pub(crate) directory: PathBuf,
    /// By ID, those that a job has reported or the target has listed.
    known: BTreeMap<String, Known>,
    /// By job ID, the VM of each request, and the last write that it had flushed to each disk.
    requests: BTreeMap<String, (String, Vec<u64>)>,
    /// Since the last check.
    damaged: Vec<DamagedFile>,
    was_away: bool,
    is_away: bool,
    /// The revision of the last prune or repair that a check has seen.
    rewritten: u64,
    /// When the last job ended that an earlier check has seen.
    checked: Option<Timestamp>,
    /// How many backups the schedule keeps, if there is one.
    keep: Option<u32>,
    counts: BackupCounts,
}

#[derive(Default)]
struct Known {
    vm: String,
    /// The job that has reported it as good, and when that was queued.
    job: Option<(String, Timestamp)>,
    /// As the target has listed it.
    listed: Option<godwit_proto::api::Backup>,
    /// The digest of each disk: that of the stopped VM, or else that of the first restore.
    digests: Option<Vec<u64>>,
    /// The writes that it has on each disk, once it has been restored.
    writes: Option<Vec<u64>>,
    /// The last write that it has on its first disk, which may follow a gap.
    last_write: u64,
    /// Why it need not exist any more.
    end: Option<End>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Deleted,
    Expired,
    /// Injected damage has destroyed it, and a verification has said so.
    Lost,
}

pub(crate) fn restore(api: &Client, backup: &str, name: &str) -> Call<Written<Job>> {
    let request = RestoreFromBackup {
        backup: backup.into(),
        name: Some(name.into()),
        isolated: true,
        ..RestoreFromBackup::default()
    };
    api.restore_from_backup(TARGET, &request)
}

pub(crate) fn latest_backup(api: &Client, vm: &str) -> Result<String, Failure> {
    let all = api.list_backups(TARGET).wait()?.items;
    let found = all.into_iter().rfind(|backup| backup.vm == vm);
    let missing = || Failure::Step("the VM has no backup".into());
    Ok(found.ok_or_else(missing)?.id)
}

impl Backups {
    pub(crate) fn counts(&self) -> BackupCounts {
        let mut counts = self.counts;
        for backup in self.known.values().filter(|backup| backup.job.is_some()) {
            let is_lost = backup.end == Some(End::Lost);
            counts.good += 1;
            counts.restored += u64::from(backup.writes.is_some() && !is_lost);
            counts.reported_lost += u64::from(is_lost);
            counts.expired += u64::from(backup.end == Some(End::Expired));
        }
        counts
    }

    /// Whether the target has had a fault since the last check.
    pub(crate) fn has_faults(&self) -> bool {
        self.was_away || !self.damaged.is_empty()
    }

    pub(crate) fn has_damaged(&self, kind: FileKind) -> bool {
        self.damaged.iter().any(|file| file.kind == kind)
    }

    /// Whether backups can change without a request.
    pub(crate) fn needs_check(&self) -> bool {
        self.has_faults() || self.keep.is_some()
    }

    pub(crate) fn writes_of(&self, backup: &str) -> Option<Vec<u64>> {
        self.known.get(backup)?.writes.clone()
    }

    /// The ID of the latest backup of `vm` that a check has restored, its last write, and its complete writes on each disk.
    pub(crate) fn last_verified(&self, vm: &Guest) -> Option<(String, u64, Vec<u64>)> {
        let existing = self.known.values().filter(|known| known.end.is_none());
        let verified = existing.filter_map(|known| {
            let listed = known
                .listed
                .as_ref()
                .filter(|one| one.source.vm_id == vm.id)?;
            Some((listed, known.last_write, known.writes.as_ref()?))
        });
        let (listed, last, writes) = verified.max_by_key(|(listed, ..)| listed.time.0)?;
        Some((listed.id.clone(), last, writes.clone()))
    }

    /// Called when a VM's disks may go back in time before its queued backups begin.
    pub(crate) fn forget_requests(&mut self, vm: &str) {
        self.requests.retain(|_, (name, _)| name != vm);
    }

    /// Deletes the backups of a VM that were restored, except for its latest and those of the schedule.
    pub(crate) fn delete_old(&mut self, api: &Client, vm: &str) -> Result<(), Failure> {
        let all = api.list_backups(TARGET).wait()?.items;
        for old in all
            .iter()
            .rev()
            .filter(|backup| backup.vm == vm && backup.schedule.is_none())
            .skip(1)
        {
            if let Some(known) = self
                .known
                .get_mut(&old.id)
                .filter(|known| known.writes.is_some())
            {
                known.end = Some(End::Deleted);
                api.delete_backup(TARGET, &old.id).wait()?;
            }
        }
        Ok(())
    }

    pub(crate) fn set_away(&mut self, is_away: bool) -> Result<(), CodedError> {
        if is_away != self.is_away {
            faults::set_away(&self.directory, is_away).map_err(|error| {
                CodedError::new(
                    ErrorCode::Other,
                    format!("cannot move the backup target: {error}"),
                )
            })?;
            (self.is_away, self.was_away) = (is_away, true);
        }
        Ok(())
    }

    /// Sets the schedule, if there is one, to each of the next minutes, or to a distant time.
    pub(crate) fn set_schedule(&self, api: &Client, is_active: bool) -> Result<(), Failure> {
        let Some(last) = self.keep else { return Ok(()) };
        let now = crate::unix_time() / 60;
        let minutes = if is_active {
            now..now + SCHEDULED_MINUTES
        } else {
            now + 720..now + 721
        };
        let request = CreateBackupSchedule {
            name: TARGET.into(),
            target: TARGET.into(),
            guests: [(CANARY_LABEL.into(), "0".into())].into(),
            at: minutes
                .map(|minute| format!("{:02}:{:02}", minute / 60 % 24, minute % 60))
                .collect(),
            days: Vec::new(),
            time_zone: None,
            keep: Retention {
                last,
                ..Retention::default()
            },
        };
        api.create(&request).wait()?;
        Ok(())
    }

    fn create_target(&self, api: &Client) -> Result<(), Failure> {
        match api.list::<BackupTarget>().wait()?.items.is_empty() {
            true => self.open_with_password(api),
            false => Ok(()),
        }
    }

    /// This uses nothing but the repository and its password, as a new cluster would.
    fn open_with_password(&self, api: &Client) -> Result<(), Failure> {
        let request = CreateBackupTarget {
            name: TARGET.into(),
            location: self.directory.display().to_string(),
            endpoint: None,
            region: None,
            password: TARGET.into(),
            access_key: None,
            secret_key: None,
            session_token: None,
        };
        api.with_timeout(TARGET_TIMEOUT).create(&request).wait()?;
        Ok(())
    }
}

impl Workload {
    pub(crate) fn back_up(
        &mut self,
        target: &mut impl Target,
        vm: &Guest,
        waits: bool,
    ) -> Result<(), Failure> {
        let (api, flushed) = (target.api(), self.canaries.flushed(vm));
        self.backups.create_target(&api)?;
        let read = || {
            let disks = export_permanent(&api, vm).ok()?;
            Some(Vec::from_iter(disks.iter().map(CanaryDisk::digest)))
        };
        let before = (waits && self.should_run.get(&vm.name) == Some(&false))
            .then(read)
            .flatten();
        let request = CreateBackup {
            target: TARGET.into(),
            full: false,
        };
        let id = api.create_backup(&vm.name, &request).wait()?.id;
        if !self.copies.may_roll_back(&vm.name) {
            self.backups
                .requests
                .insert(id.clone(), (vm.name.clone(), flushed));
        }
        if !waits {
            return Ok(());
        }
        let job = await_job(target, &id, self.timeout)?;
        if let Some(backup) = self.backups.note_job(&job)
            && before.is_some()
            && before == read()
        {
            backup.digests = before;
        }
        job.failure
            .map_or(Ok(()), |failure| Err(Failure::Step(failure.message)))
    }

    /// Performs a step, which `text` describes.
    pub(crate) fn change_target(
        &mut self,
        api: &Client,
        step: TargetStep,
        text: &str,
    ) -> Result<String, Failure> {
        let (backups, mut detail) = (&mut self.backups, String::new());
        match step {
            TargetStep::Schedule(keep) => {
                require(backups.keep.is_none_or(|old| old == keep), || {
                    "the schedule exists with another count".into()
                })?;
                backups.create_target(api)?;
                backups.keep = Some(keep);
                backups.set_schedule(api, true)?;
            }
            TargetStep::Mount => backups.set_away(false)?,
            _ if backups.known.is_empty() => {
                return Err(Failure::Step("no backup has finished yet".into()));
            }
            TargetStep::Unmount => backups.set_away(true)?,
            TargetStep::Damage(kind, harm, index) => {
                let file = DamagedFile::inject(&backups.directory, kind, harm, index).map_err(
                    |error| Failure::Step(format!("cannot damage such a file: {error}")),
                )?;
                detail.clone_from(&file.name);
                backups.damaged.push(file);
                backups.counts.damaged_files += 1;
            }
        }
        if step.event_kind() == Kind::Fault {
            self.journal
                .record(Kind::Fault, self.journal.seconds(), text, Ok(&detail));
        }
        Ok(detail)
    }
}
