//! Lists, restores and prunes the backups in a repository.

use std::sync::Arc;

use godwit_backup::{Error, Id, PruneOptions, PruneScope, Reader, Repository, Snapshot};
use godwit_digests::Table;
use godwit_proto::api::{Backup, BackupList, VmDefinition};
use godwit_proto::cluster::JobResult;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::Timestamp;
use godwit_system::size::bytes;

use super::lost::Lost;
use super::output::NewVolume;
use super::{Daemon, damage, provenance, restore_space};
use crate::jobs::printable;
use crate::jobs::protocol::{JobError, Outcome, Output, Question, coded};

/// The file of a backup that has the VM's configuration.
pub(super) const DEFINITION: &str = "vm.json";

/// The keys of a backup's tags (`docs/spec/backup.md`).
pub(super) mod tags {
    pub(in super::super) const VM: &str = "godwit-vm";
    pub(in super::super) const POINT: &str = "point";
    pub(in super::super) const FULL: &str = "full";
    pub(in super::super) const CONSISTENCY: &str = "consistency";
    pub(in super::super) const SIZE: &str = "size";
    pub(in super::super) const DATA: &str = "data";
    pub(in super::super) const SCHEDULE: &str = "schedule";
    pub(in super::super) const SCHEDULE_ID: &str = "schedule-id";
}

pub(super) fn list(repository: &Repository) -> Result<BackupList, JobError> {
    let (snapshots, damaged) = repository.snapshots()?;
    let backups = provenance::in_order(&snapshots)
        .filter(|snapshot| snapshot.tag(tags::VM).is_some())
        .map(view);
    Ok(BackupList {
        items: backups.collect(),
        damaged: damaged.iter().map(Id::to_string).collect(),
        withheld: 0,
    })
}

pub(super) fn view(snapshot: &Snapshot) -> Backup {
    let number = |key| {
        snapshot
            .tag(key)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0)
    };
    Backup {
        id: snapshot.id.to_string(),
        vm: snapshot.hostname.clone(),
        time: Timestamp::from_millis(snapshot.time.as_millisecond().max(0).cast_unsigned()).into(),
        consistency: snapshot
            .tag(tags::CONSISTENCY)
            .and_then(|name| serde_json::from_value(name.into()).ok()),
        size_bytes: number(tags::SIZE),
        data_bytes: number(tags::DATA),
        schedule: snapshot.tag(tags::SCHEDULE).map(Into::into),
        source: provenance::source(snapshot),
    }
}

/// Fails unless `backup` is that of a VM, or is damaged.
fn check_exists(repository: &Repository, backup: Id) -> Result<(), JobError> {
    match repository.snapshot(backup) {
        Ok(snapshot) if snapshot.tag(tags::VM).is_some() => Ok(()),
        Err(Error::Damaged(_) | Error::Unreadable(_)) => Ok(()),
        Ok(_) | Err(Error::Missing(_)) => Err(CodedError::new(
            ErrorCode::NotFound,
            format!("backup {} not found", backup.short()),
        )
        .into()),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn forget(repository: &Repository, backup: Id) -> Result<(), JobError> {
    check_exists(repository, backup)?;
    Ok(repository.forget(backup)?)
}

pub(super) fn describe(repository: &Repository, backup: Id) -> Result<VmDefinition, JobError> {
    check_exists(repository, backup)?;
    let json = Reader::peek(repository, backup, DEFINITION)
        .map_or_else(|| search_definition(repository, backup), Ok)?;
    let mut definition: VmDefinition = serde_json::from_slice(&json).map_err(|error| {
        let backup = backup.short();
        let text = format!("cannot read {DEFINITION} of backup {backup}: {error}");
        CodedError::new(ErrorCode::SnapshotNewer, text).with_fix(
            "use the version of Godwit that made it, or restore its disks with `restic restore`",
        )
    })?;
    // Earlier versions have the ID only in a tag.
    if definition.id.is_none() {
        definition.id = repository.snapshot(backup)?.tag(tags::VM).map(Into::into);
    }
    Ok(definition)
}

/// Reads the definition from any pack that has it.
fn search_definition(repository: &Repository, backup: Id) -> Result<Vec<u8>, JobError> {
    let lost = |part: &str, fix: &str, error| match error {
        godwit_backup::Error::Lost(_) => {
            let text = format!(
                "the {part} of backup {} is missing or damaged",
                backup.short()
            );
            let fix = format!(
                "check that the target's files are all there and readable; otherwise {fix}"
            );
            CodedError::new(coded(&error).code(), text)
                .with_fix(fix)
                .into()
        }
        error => JobError::from(error),
    };
    let reader = Reader::open(repository, backup)
        .map_err(|error| lost("list of chunks", "use another backup", error))?;
    reader.read_file(DEFINITION).map_err(|error| {
        lost(
            "VM definition",
            "use another backup, or get its disks with `restic dump`",
            error,
        )
    })
}

pub(super) fn restore(
    daemon: &Arc<Daemon>,
    repository: &Repository,
    backup: Id,
    outputs: &[(String, Output)],
    skips_damage: bool,
) -> Result<Outcome, JobError> {
    let volumes = outputs
        .iter()
        .map(|(_, output)| NewVolume::open(daemon, output))
        .collect::<Result<Vec<_>, _>>()?;
    let failure = |error| damage::failure(daemon, error);
    let reader = Reader::open(repository, backup).map_err(failure)?;
    let files = outputs
        .iter()
        .map(|(name, _)| reader.file(name))
        .collect::<Result<Vec<_>, _>>()?;
    restore_space::check(daemon, &reader, &files, &volumes, outputs)?;
    let mut outcome = Outcome {
        sizes: files.iter().map(|file| file.size_bytes).collect(),
        ..Outcome::default()
    };
    daemon.begin_step("restoring", outcome.sizes.iter().sum());
    let mut lost = Vec::new();
    for (file, volume) in files.into_iter().zip(volumes) {
        volume.set_size(file.size_bytes)?;
        volume.set_digests(Table::default(), Some(file.size_bytes));
        let ranges = reader
            .restore_intact(
                file,
                &|offset, bytes| daemon.check().and_then(|()| volume.write(offset, bytes)),
                &|bytes| daemon.advance(bytes),
            )
            .map_err(failure)?;
        if !ranges.is_empty() && !skips_damage {
            let mut error = failure(reader.lost());
            let fix = error
                .error
                .fix
                .take()
                .map(|fix| format!("{fix}; or "))
                .unwrap_or_default();
            error.error.fix =
                Some(fix + "restore what is intact with `godwit backup restore --skip-damaged`");
            return Err(error);
        }
        lost.push(ranges);
        outcome.result.stored_bytes += volume.finish()?;
    }
    if lost.iter().any(|ranges| !ranges.is_empty()) {
        // This records the damage in the log.
        drop(failure(reader.lost()));
        let disks = outputs.iter().map(|(name, _)| name.as_str());
        super::losses::describe(
            daemon,
            &reader,
            backup,
            &disks.collect::<Vec<_>>(),
            lost,
            &mut outcome.result,
        );
    } else {
        damage::report_files(daemon, &reader.bad_files())?;
    }
    Ok(outcome)
}

pub(super) fn prune(
    daemon: &Daemon,
    repository: &Repository,
    is_forced: bool,
) -> Result<Outcome, JobError> {
    daemon.begin_step("pruning", 0);
    let mut lost = Lost::find(daemon, repository)?;
    let has_lost = !lost.is_empty() || daemon.ask(Question::HasLost)?;
    let options = PruneOptions {
        has_lost,
        is_forced,
    };
    let pruned = repository
        .prune(options, &|done, total| daemon.set_progress(done, total))
        .map_err(|error| damage::failure(daemon, error))?;
    if pruned.scope == PruneScope::Nothing {
        lost.add(&pruned.erased)?;
    } else if !pruned.erased.is_empty() {
        lost.take(repository, &pruned.erased)?;
        // The backups that this prune has given up were not lost at its start.
        Lost::find(daemon, repository)?;
    }
    let absent =
        damage::absent_files(repository, &pruned.absent, pruned.catalog_warning.is_some())?;
    damage::report(daemon, &[], &[], &absent)?;
    let mut notes = vec![format!(
        "the repository now has {}",
        bytes(pruned.stored_bytes)
    )];
    let warnings = damage::describe_missing(&pruned.absent, &lost)
        .into_iter()
        .chain(pruned.catalog_warning)
        .chain(scope_warning(pruned.scope).map(Into::into));
    notes.extend(warnings.map(|text| format!("warning: {text}")));
    notes.extend(pruned.unfinished.map(|error| {
        let reason = printable(&super::coded(&error).to_string(), 300);
        format!("warning: some unused data remains, so free up space on the target and prune again: {reason}")
    }));
    Ok(Outcome {
        result: JobResult {
            stored_bytes: pruned.freed_bytes,
            notes,
            ..JobResult::default()
        },
        ..Outcome::default()
    })
}

const fn scope_warning(scope: PruneScope) -> Option<&'static str> {
    match scope {
        PruneScope::Unused => None,
        PruneScope::Deleted => Some(
            "only the data of deleted backups was freed; missing backups may need the rest, until `godwit backup repair --accept-loss`",
        ),
        PruneScope::Nothing => Some(
            "unused data was kept, because missing backups may need it; copy their files back and run `godwit backup repair`, \
             or give them up with its --accept-loss; if the target is too full for that, enlarge it or run `godwit backup prune --force`",
        ),
    }
}
