//! Checks that each backup restores with its exact content, unless a verification reports that injected damage has hit it.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_client::{Call, Client};
use godwit_proto::api::{Guest, Job, ProblemKind, RepairBackups, VerifyBackups, Written};
use godwit_proto::cluster::project_name;
use godwit_proto::codes::ErrorCode::{NotFound, SnapshotInvalid};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::faults::FileKind;
use super::{Backups, End, Known, TARGET, TARGET_TIMEOUT, restore};
use crate::canary_disk::CanaryDisk;
use crate::copies::{await_job, export_permanent};
use crate::create::canary_blocks;
use crate::journal::Check;
use crate::workload::{Failure, Target, Workload, retry};

/// Few, because the nodes' disks are small.
const CONCURRENT_RESTORES: usize = 4;
/// The errors that are about the repository's content. Others may be aftereffects of a node's fault, and are retried.
const VERDICTS: [ErrorCode; 2] = [SnapshotInvalid, NotFound];

/// By ID, why each of some backups cannot be restored.
type Unrestorable = BTreeMap<String, String>;

/// All that a job has told its user.
fn output(job: &Job) -> String {
    let errors = job
        .failure
        .iter()
        .flat_map(|failure| [&failure.message].into_iter().chain(&failure.causes));
    let notes = job.result.iter().flat_map(|result| &result.notes);
    Vec::from_iter(errors.chain(notes).cloned()).join("; ")
}

fn error_code(job: &Job) -> Option<ErrorCode> {
    job.failure
        .clone()
        .map(|failure| CodedError::from(failure).code())
}

fn await_verdict(target: &mut impl Target, job: &str, timeout: Duration) -> Result<Job, Failure> {
    let job = await_job(target, job, timeout)?;
    match error_code(&job).is_none_or(|code| VERDICTS.contains(&code)) {
        true => Ok(job),
        false => Err(Failure::Step(format!(
            "{} failed: {}",
            job.name,
            output(&job)
        ))),
    }
}

fn run(
    target: &mut impl Target,
    timeout: Duration,
    call: &dyn Fn(Client) -> Call<Written<Job>>,
) -> Result<Job, Failure> {
    retry(target, timeout, |target| {
        let id = call(target.api().with_timeout(TARGET_TIMEOUT)).wait()?.id;
        await_verdict(target, &id, timeout)
    })
}

/// The report of a verification, if it has failed because of damage or asks for a repair.
fn verify(
    target: &mut impl Target,
    backup: Option<&String>,
    timeout: Duration,
) -> Result<Option<String>, Failure> {
    let request = VerifyBackups {
        vm: None,
        backup: backup.cloned(),
    };
    let job = run(target, timeout, &|api| api.verify_backups(TARGET, &request))?;
    let report = output(&job);
    let has_damage =
        error_code(&job) == Some(SnapshotInvalid) || report.contains("`godwit backup repair`");
    Ok(has_damage.then_some(report))
}

impl Backups {
    /// Records the backup that a job has reported as good, if any.
    pub(super) fn note_job(&mut self, job: &Job) -> Option<&mut Known> {
        let id = job
            .result
            .as_ref()
            .filter(|_| job.kind == "backup")?
            .backup
            .clone()?;
        let known = self.known.entry(id).or_default();
        known.job = Some((job.id.clone(), job.created.0));
        if let Some(vm) = job.guest.as_ref().filter(|_| known.listed.is_none()) {
            known.vm.clone_from(&vm.name);
        }
        Some(known)
    }

    /// Lists the backups, and returns those to restore: all, or only the new ones and those that are wrongly absent.
    fn due(&mut self, api: &Client, is_all: bool) -> Result<Vec<String>, Failure> {
        let listed = match api.list_backups(TARGET).wait() {
            Err(error) if error.is_rejected_with(NotFound) => Vec::new(),
            list => list?.items,
        };
        for backup in &listed {
            let known = self.known.entry(backup.id.clone()).or_default();
            // A deletion may have failed.
            (known.vm, known.listed, known.end) = (backup.vm.clone(), Some(backup.clone()), None);
        }
        let (mut due, mut expired) = (Vec::new(), Vec::new());
        for (id, known) in self.known.iter().filter(|(_, known)| known.end.is_none()) {
            let is_listed = listed.iter().any(|backup| backup.id == *id);
            if !is_listed && self.may_expire(known) {
                expired.push(id.clone());
            } else if is_listed && (is_all || known.writes.is_none())
                || !is_listed && known.job.is_some()
            {
                due.push(id.clone());
            }
        }
        for id in expired {
            self.known.entry(id).or_default().end = Some(End::Expired);
        }
        Ok(due)
    }

    /// Whether a backup is the schedule's, and that has made enough newer ones.
    fn may_expire(&self, backup: &Known) -> bool {
        let time = match (&backup.listed, &backup.job) {
            (Some(listed), _) if listed.schedule.is_some() => listed.time.0,
            (None, Some((job, queued))) if !self.requests.contains_key(job) => *queued,
            _ => return false,
        };
        let others = self
            .known
            .values()
            .filter_map(|other| other.listed.as_ref());
        let newer = others.filter(|other| {
            other.vm == backup.vm && other.schedule.is_some() && other.time.0 > time
        });
        self.keep.is_some_and(|keep| newer.count() >= keep as usize)
    }
}

impl Workload {
    /// `jobs` have all ended. Unless there is a violation, this leaves the target without damage.
    pub(crate) fn check_backups(
        &mut self,
        target: &mut impl Target,
        jobs: &[Job],
        timeout: Duration,
    ) -> Result<(), Failure> {
        let (backups, mut report) = (&mut self.backups, String::new());
        let rewritten = backups.rewritten;
        for job in jobs {
            backups.note_job(job);
            if ["prune", "repair"].contains(&job.kind.as_str()) {
                backups.rewritten = backups.rewritten.max(job.revision);
            }
        }
        let (has_faults, has_damage) = (backups.has_faults(), !backups.damaged.is_empty());
        let is_all = has_faults || backups.rewritten > rewritten;
        if has_faults {
            report = verify(target, None, timeout)?.unwrap_or_default();
            for file in &backups.damaged {
                backups.counts.reported_files += u64::from(file.is_named_in(&report));
                if file.must_be_reported(&backups.directory) && !file.is_named_in(&report) {
                    self.journal.violation(
                        Check::Backups,
                        format!(
                            "{} is damaged, but the verification does not report it: {report:?}",
                            file.name
                        ),
                    );
                }
            }
        }
        let problems = retry(target, timeout, |target| {
            Ok(target.api().problems().wait()?.items)
        })?;
        let lost = problems
            .iter()
            .filter(|one| one.kind == ProblemKind::BackupLost);
        for found in lost.flat_map(|problem| &problem.affected) {
            report.push_str(&found.detail);
            if !has_damage {
                let text = format!(
                    "no file was damaged, but a loss is reported: {}",
                    found.detail
                );
                self.journal.violation(Check::Backups, text);
            }
        }
        let due = retry(target, timeout, |target| backups.due(&target.api(), is_all))?;
        let mut failed = self.restore_all(target, &due, timeout)?;
        if !failed.is_empty() {
            // The schedule may have deleted some meanwhile.
            let due = retry(target, timeout, |target| {
                self.backups.due(&target.api(), true)
            })?;
            failed.retain(|id, _| due.contains(id));
        }
        for (id, why) in &failed {
            // A report names only the first few.
            let is_reported = report.contains(&id[..8])
                || report.contains(" more") && verify(target, Some(id), timeout)?.is_some();
            if !has_damage || !is_reported {
                let lack = if has_damage {
                    "the verification does not report it"
                } else {
                    "no file was damaged"
                };
                self.journal.violation(
                    Check::Backups,
                    format!("backup {id:.8} cannot be restored, and {lack}: {why}"),
                );
            }
        }
        if has_faults && !self.journal.has_violations() {
            self.repair(target, &Vec::from_iter(failed.into_keys()), timeout)?;
            // This counts the failed verifications while they are still expected.
            self.check_operations(target, timeout)?;
            (self.backups.damaged, self.backups.was_away) = (Vec::new(), false);
        }
        let ended = jobs.iter().map(|job| job.since.0).max();
        self.backups.checked = self.backups.checked.max(ended);
        Ok(())
    }

    /// Does what the guide tells an operator to do.
    fn repair(
        &mut self,
        target: &mut impl Target,
        unrestorable: &[String],
        timeout: Duration,
    ) -> Result<(), Failure> {
        let has = |kind| self.backups.has_damaged(kind);
        let may_lose = has(FileKind::Pack);
        let may_not_open = has(FileKind::Key) || has(FileKind::Config);
        let request = RepairBackups {
            password: has(FileKind::Key).then(|| TARGET.into()),
            accept_loss: true,
        };
        let repair = |api: Client| api.repair_backups(TARGET, &request);
        let first = run(target, timeout, &repair)?;
        let mut due = retry(target, timeout, |target| {
            self.backups.due(&target.api(), false)
        })?;
        // The repair may have completed an interrupted backup whose data is damaged.
        due.retain(|id| first.failure.is_some() && may_lose && !unrestorable.contains(id));
        due.extend_from_slice(unrestorable);
        let lost = self.restore_all(target, &due, timeout)?;
        for (id, why) in &lost {
            if !may_lose {
                self.journal.violation(
                    Check::Backups,
                    format!("backup {id:.8} cannot be restored after a repair, although its data is intact: {why}"),
                );
                return Ok(());
            }
            self.backups.known.entry(id.clone()).or_default().end = Some(End::Lost);
        }
        if first.failure.is_some() {
            retry(target, timeout, |target| {
                // An interrupted job can leave a snapshot file without a copy.
                let list = target.api().list_backups(TARGET).wait()?;
                for id in list
                    .items
                    .iter()
                    .map(|backup| &backup.id)
                    .filter(|id| lost.contains_key(*id))
                    .chain(&list.damaged)
                {
                    target.api().delete_backup(TARGET, id).wait()?;
                }
                Ok(())
            })?;
            run(target, timeout, &repair)?;
        }
        if let Some(report) = verify(target, None, timeout)? {
            self.journal.violation(
                Check::Backups,
                format!("damage remains after a repair: {report}"),
            );
        } else if may_not_open {
            retry(target, timeout, |target| {
                self.backups.open_with_password(&target.api())
            })?;
        }
        Ok(())
    }

    fn restore_all(
        &mut self,
        target: &mut impl Target,
        backups: &[String],
        timeout: Duration,
    ) -> Result<Unrestorable, Failure> {
        let mut failed = Unrestorable::new();
        for batch in backups.chunks(CONCURRENT_RESTORES) {
            failed.extend(retry(target, timeout, |target| {
                self.restore_batch(target, batch, timeout)
            })?);
        }
        Ok(failed)
    }

    fn restore_batch(
        &mut self,
        target: &mut impl Target,
        backups: &[String],
        timeout: Duration,
    ) -> Result<Unrestorable, Failure> {
        let (api, mut failed, mut begun) = (target.api(), Unrestorable::new(), Vec::new());
        for id in backups {
            let project = project_name::project(&self.backups.known[id].vm);
            let name = project_name::join(project, &format!("restored-{id:.8}"));
            // An earlier attempt may have come this far.
            let is_new = api.show::<Guest>(&name).wait().is_err();
            match is_new.then(|| restore(&api, id, &name).wait()).transpose() {
                Err(error) if VERDICTS.contains(&error.code()) => {
                    failed.insert(id.clone(), error.message.clone());
                }
                job => begun.push((id, name, job?)),
            }
        }
        for (id, name, job) in begun {
            if let Some(job) = job
                && let Some(failure) = await_verdict(target, &job.id, timeout)?.failure
            {
                failed.insert(id.clone(), failure.message);
                continue;
            }
            let restored: Guest = api.show(&name).wait()?;
            let disks = export_permanent(&api, &restored)?;
            self.judge_restore(id, &disks, canary_blocks(&restored));
            self.delete_copy(&api, &restored)?;
        }
        Ok(failed)
    }

    fn judge_restore(&mut self, id: &str, disks: &[CanaryDisk], blocks: u64) {
        let mut known = self.backups.known.remove(id).unwrap_or_default();
        let what = format!("backup {id:.8} of VM {}", known.vm);
        let digests = Vec::from_iter(disks.iter().map(CanaryDisk::digest));
        if known
            .digests
            .replace(digests.clone())
            .is_some_and(|expected| expected != digests)
        {
            let original = if known.writes.is_some() {
                "its first restore"
            } else {
                "the disks of the stopped VM"
            };
            self.journal
                .violation(Check::Backups, format!("{what} differs from {original}"));
        }
        if known.writes.is_none() {
            let listed = known.listed.as_ref();
            let floors = match known
                .job
                .as_ref()
                .and_then(|(job, _)| self.backups.requests.get(job))
            {
                Some((_, flushed)) => Some(flushed.clone()),
                // It may be older than every request since the last check.
                None if listed.is_some_and(|backup| backup.schedule.is_some()) => None,
                // So may an interrupted one that a repair has completed.
                None if listed
                    .is_some_and(|backup| Some(backup.time.0) <= self.backups.checked) =>
                {
                    None
                }
                None => self.copies.floors_of(&known.vm),
            };
            let shape = (blocks, listed.and_then(|backup| backup.consistency));
            known.last_write = disks.first().map_or(0, CanaryDisk::last);
            known.writes = Some(self.judge_copy(&what, (&known.vm, floors), disks, shape));
        }
        self.backups.known.insert(id.into(), known);
        self.backups.counts.restores += 1;
    }
}
