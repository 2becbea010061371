//! Verifies and repairs a repository, and reports the damage that any job finds in it.

use godwit_backup::{ABSENT_DAYS, Error, Id, Repository, Snapshot, Verified, summarize};
use godwit_proto::cluster::{TargetDamage, TargetFindings, limits};
use godwit_proto::codes::{CodedError, ErrorCode};

use super::lost::{Lost, shortened};
use super::{Daemon, coded};
use crate::jobs::protocol::{JobError, Outcome, Question};

const LOST_FIX: &str = "make these files readable or copy them back, and enlarge the target if it is full; make a new backup of \
    each VM, which stores the affected data again if the VM still has it; then run `godwit backup repair`, and delete the backups \
    that remain damaged only if their files are gone for good";
const NOT_ACCEPTED: &str = "no loss was accepted; repeat --accept-loss when no damage remains";
const UNREPAIRED_FIX: &str = "check the permissions of these files, and delete damaged ones with other credentials if the target \
    allows no deletions; `restic recover` rebuilds snapshots that are not of VMs";

pub(super) fn verify(
    daemon: &Daemon,
    repository: &Repository,
    vm: Option<&str>,
    backup: Option<Id>,
) -> Result<Outcome, JobError> {
    let is_selected = |snapshot: &Snapshot| {
        vm.is_none_or(|vm| snapshot.hostname == vm) && backup.is_none_or(|id| snapshot.id == id)
    };
    daemon.begin_step("verifying", 0);
    let mut lost = Lost::find(daemon, repository)?;
    let mut verified =
        repository.verify(is_selected, &|done, total| daemon.set_progress(done, total))?;
    lost.add(&verified.erased)?;
    let unselected = lost.absent.iter().filter(|one| !is_selected(one));
    verified.absent.extend(unselected.cloned());
    let outcome = conclude(daemon, repository, &verified, &lost, None)?;
    if vm.is_some() || backup.is_some() {
        // Other backups may need them.
        report_files(daemon, &verified.bad_packs)?;
    }
    match verified.selected {
        0 => {
            let mut error = CodedError::new(ErrorCode::NotFound, "there is no such backup");
            error
                .causes
                .extend(describe_missing(&verified.absent, &lost));
            Err(error.with_fix("see `godwit backup list`").into())
        }
        _ => Ok(outcome),
    }
}

pub(super) fn repair(
    daemon: &Daemon,
    mut repository: Repository,
    id: Id,
    accepts_loss: bool,
) -> Result<Outcome, JobError> {
    daemon.begin_step("repairing", 0);
    Lost::find(daemon, &repository)?;
    let verified = repository.repair(id, &|done, total| daemon.set_progress(done, total))?;
    let mut lost = Lost::find(daemon, &repository)?;
    lost.add(&verified.erased)?;
    let needs_password = verified
        .bad_files
        .iter()
        .any(|file| file.starts_with("keys/"));
    let fix = (!needs_password).then_some(UNREPAIRED_FIX);
    let mut outcome = conclude(daemon, &repository, &verified, &lost, fix);
    if accepts_loss && !lost.is_empty() {
        match &mut outcome {
            Ok(_) => lost.take(&repository, &verified.erased)?,
            Err(failed) => failed.error.causes.push(NOT_ACCEPTED.into()),
        }
    }
    outcome
}

/// The warnings about backups that are gone, although Godwit did not delete them.
pub(super) fn describe_missing(absent: &[Snapshot], lost: &Lost<'_>) -> Vec<String> {
    let mut warnings = Vec::from_iter(lost.warning());
    if !absent.is_empty() {
        let count = absent.len();
        let names = shortened(summarize(&Vec::from_iter(
            absent.iter().map(Snapshot::label),
        )));
        warnings.push(format!(
            "backups without a snapshot file ({count}): {names}; \
             it was lost, never written, or deleted by another program or an older version; \
             prunes keep their data for {ABSENT_DAYS} days, and until then `godwit backup repair` brings them back"
        ));
    }
    warnings
}

/// Reports the damage, if any, that makes a job fail.
pub(super) fn failure(daemon: &Daemon, error: Error) -> JobError {
    // This fails only if the job has ended.
    let _ = match &error {
        Error::Lost(backups) => report(daemon, backups, &[], &[]),
        Error::NeedsRepair(files) => report_files(daemon, files),
        _ => Ok(()),
    };
    error.into()
}

/// Reports the damage, if any, that a job has worked around.
pub(super) fn report_files(daemon: &Daemon, files: &[String]) -> Result<(), JobError> {
    match files.is_empty() {
        true => Ok(()),
        false => report(daemon, &[], files, &[]),
    }
}

/// The names of the absent key files, of the catalog if it `lacks_copies`, and of the files of the absent `backups`.
pub(super) fn absent_files(
    repository: &Repository,
    backups: &[Snapshot],
    lacks_copies: bool,
) -> Result<Vec<String>, Error> {
    let keys = repository.track_keys()?;
    let keys = keys.iter().map(|id| format!("keys/{}", id.short()));
    let snapshots = backups
        .iter()
        .map(|one| format!("snapshots/{}", one.id.short()));
    let catalog = lacks_copies.then(|| TargetDamage::CATALOG.into());
    Ok(keys.chain(catalog).chain(snapshots).collect())
}

pub(super) fn report(
    daemon: &Daemon,
    backups: &[String],
    files: &[String],
    absent: &[String],
) -> Result<(), JobError> {
    let [backups, files, absent] = [backups, files, absent].map(|names| {
        let first = names.iter().take(TargetDamage::MAX_NAMES);
        first
            .map(|name| name[..name.floor_char_boundary(limits::MAX_TEXT_BYTES)].to_owned())
            .collect()
    });
    daemon.ask(Question::Findings(TargetFindings {
        backups,
        files,
        absent,
    }))
}

/// `fix` replaces the advice for files that need a repair.
fn conclude(
    daemon: &Daemon,
    repository: &Repository,
    verified: &Verified,
    lost: &Lost<'_>,
    fix: Option<&str>,
) -> Result<Outcome, JobError> {
    let Verified {
        affected,
        bad_files,
        bad_packs,
        repaired,
        catalog_warning,
        ..
    } = verified;
    report(
        daemon,
        affected,
        bad_files,
        &absent_files(repository, &verified.absent, catalog_warning.is_some())?,
    )?;
    let line = |text: &str, names: &[String]| {
        (!names.is_empty()).then(|| format!("{text}: {}", summarize(names)))
    };
    let repaired = line("repaired files", repaired);
    let mut absent = describe_missing(&verified.absent, lost);
    absent.extend(line(
        "a backup may be lost with these missing or damaged files; if you can, restore them before the next prune and repair again",
        &verified.abandoned,
    ));
    if !affected.is_empty() {
        let mut error = coded(&Error::Lost(affected.clone())).with_fix(LOST_FIX);
        error.causes.extend(line(
            "missing or damaged files",
            &[&bad_files[..], bad_packs].concat(),
        ));
        error.causes.extend(repaired.into_iter().chain(absent));
        return Err(error.into());
    }
    if !bad_files.is_empty() {
        let cause = Error::NeedsRepair(bad_files.clone());
        let mut error = coded(&cause).with_fix(fix.unwrap_or(cause.fix()));
        error.causes.extend(repaired.into_iter().chain(absent));
        return Err(error.into());
    }
    let mut outcome = Outcome::default();
    outcome.result.read_bytes = verified.read_bytes;
    let notes = &mut outcome.result.notes;
    notes.push(format!("backups verified: {}", verified.selected));
    notes.extend(repaired);
    let warnings = absent.iter().chain(catalog_warning);
    notes.extend(warnings.map(|text| format!("warning: {text}")));
    notes.extend(line(
        "warning: missing or damaged files that these backups do not need",
        bad_packs,
    ));
    Ok(outcome)
}
