//! Backs up a VM.

use std::sync::Arc;

use godwit_backup::calendar::{retained, time_zone};
use godwit_backup::{
    DiskPlan, Error, Parent, Repository, Snapshot, StoredFile, Writer, chunk_bytes,
};
use godwit_proto::api::DiskDefinition;
use godwit_proto::cluster::TargetDamage;
use godwit_system::size::bytes;
use jiff::{SignedDuration, Timestamp};

use super::disks::Moment;
use super::lost::Lost;
use super::repository::{DEFINITION, tags, view};
use super::verifier::{ChunkSums, ReuseMismatch};
use super::{Daemon, damage};
use crate::jobs::other_error;
use crate::jobs::protocol::{
    BackupOrder, Disks, JobError, KnownChanges, Outcome, Question, Retain,
};

/// After this time a backup reads everything, which finds the changes that no process has recorded.
const FULL_READ_INTERVAL: SignedDuration = SignedDuration::from_hours(30 * 24);
/// A full read that is dated further in the future has an unknown age.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_hours(1);

pub(super) fn run(
    daemon: &Arc<Daemon>,
    repository: &Repository,
    disks: &Disks,
    order: BackupOrder,
) -> Result<Outcome, JobError> {
    daemon.begin_step("reading the repository's index", 0);
    let lost = Lost::find_before_backup(daemon, repository)?;
    let writer = Writer::begin(repository).map_err(|error| damage::failure(daemon, error))?;
    let files = writer.bad_files()?;
    let absent = damage::absent_files(repository, &lost.absent, false)?;
    if !files.is_empty() || !absent.is_empty() {
        damage::report(daemon, &[], &files, &absent)?;
    }
    let attempt = |order| write(daemon, repository, &writer, disks, order);
    let written = match attempt(order.clone()) {
        // Only a reading of everything tells whether the disk or the previous backup is wrong.
        Ok(None) => attempt(BackupOrder {
            full: true,
            ..order
        }),
        written => written,
    };
    written
        .and_then(|outcome| Ok(outcome.ok_or_else(|| other_error(ReuseMismatch))?))
        .inspect_err(|_| writer.abandon())
}

/// `None` if the chunks of the previous backup do not add up to a digest.
fn write(
    daemon: &Arc<Daemon>,
    repository: &Repository,
    writer: &Writer,
    disks: &Disks,
    mut order: BackupOrder,
) -> Result<Option<Outcome>, JobError> {
    let is_in_chain = |snapshot: &Snapshot| {
        let both = order.chain.as_ref().zip(snapshot.tag(tags::POINT));
        both.is_some_and(|(chain, point)| point.starts_with(chain))
    };
    let parent = writer.parent(is_in_chain)?;
    let parent_tag = |key| parent.as_ref()?.snapshot.tag(key);
    let known: Option<KnownChanges> = match parent_tag(tags::POINT) {
        Some(point) => daemon.ask(Question::ChangesSince(point.into()))?,
        None => None,
    };
    let last_full: Option<Timestamp> = parent_tag(tags::FULL).and_then(|time| time.parse().ok());
    let last_full = last_full.filter(|time| {
        !order.full
            && known.is_some()
            && Timestamp::now().duration_since(*time) > -CLOCK_TOLERANCE
            && Timestamp::now().duration_since(*time) < FULL_READ_INTERVAL
    });

    let mut moment = Moment::take(daemon, disks, None)?;
    let mut result = moment.result.clone();
    let time = Timestamp::from_millisecond(result.taken_ms.unwrap_or_default().cast_signed())
        .map_err(other_error)?;
    let (base, reads_all) = (parent.zip(known), last_full.is_none());
    let plans = plan(writer, &mut moment, (disks, &order), base, reads_all)?;
    let step = match reads_all {
        true => "backing up everything",
        false => "backing up changes",
    };
    daemon.begin_step(
        step,
        plans.iter().map(|(_, plan)| plan.bytes_to_read()).sum(),
    );
    let (mut files, mut untracked_bytes) = (Vec::new(), 0);
    for ((index, plan), disk) in plans.into_iter().zip(&mut order.definition.disks) {
        let written = writer.write_disk(plan, &mut moment.disk(index), &|bytes| {
            daemon.advance(bytes);
        });
        let written = match written {
            Err(Error::Disk(cause))
                if cause
                    .get_ref()
                    .is_some_and(<dyn std::error::Error + Send + Sync>::is::<ReuseMismatch>) =>
            {
                return Ok(None);
            }
            written => written?,
        };
        (disk.size_bytes, disk.data_bytes) = (moment.sizes[index], written.data_bytes);
        result.read_bytes += written.read_bytes;
        untracked_bytes += written.untracked_bytes;
        files.push(StoredFile {
            name: disk.file.clone(),
            size_bytes: disk.size_bytes,
            chunks: written.chunks,
        });
        if let Some(ChunkSums { sums, .. }) = moment.verifiers[index].chunks.take() {
            files.push(writer.write_sums(&sums_name(&disk.file), &sums)?);
        }
    }
    let capture = moment.captured().map(|captured| captured.number);
    result.notes.extend(moment.finish()?);
    let point: Option<String> = daemon.ask(Question::MayCommit(capture))?;

    let definition = &order.definition;
    let json = serde_json::to_vec_pretty(definition).map_err(other_error)?;
    // No disk can be restored without this file.
    writer.end_pack()?;
    files.push(writer.write_file(DEFINITION, &json)?);
    let total = |bytes: fn(&DiskDefinition) -> u64| definition.disks.iter().map(bytes).sum::<u64>();
    let schedule = order.schedule.as_ref();
    let consistency = result.consistency.map(|one| one.name().into());
    let values = [
        (tags::VM, Some(order.vm_id.clone())),
        (tags::POINT, point),
        (tags::FULL, Some(last_full.unwrap_or(time).to_string())),
        (tags::CONSISTENCY, consistency),
        (tags::SIZE, Some(total(|disk| disk.size_bytes).to_string())),
        (tags::DATA, Some(total(|disk| disk.data_bytes).to_string())),
        (tags::SCHEDULE, schedule.map(|one| one.name.clone())),
        (tags::SCHEDULE_ID, schedule.map(|one| one.id.clone())),
    ];
    let tags = values
        .into_iter()
        .chain(super::provenance::tags(&order))
        .filter_map(|(key, value)| Some(format!("{key}={}", value?)))
        .collect();
    let committed = writer.commit(&definition.guest.name, time, tags, &files)?;
    let snapshot = committed.snapshot;
    if let Some(warning) = committed.warning {
        damage::report(daemon, &[], &[], &[TargetDamage::CATALOG.into()])?;
        result.notes.push(format!("warning: {warning}"));
    }
    (result.backup, result.stored_bytes) = (Some(snapshot.id.to_string()), writer.stored_bytes());
    if untracked_bytes > 0 {
        result.notes.push(format!(
            "{} had changed outside of the VM, so earlier backups may lack those changes",
            bytes(untracked_bytes)
        ));
    }
    if let Some(Err(error)) = order
        .schedule
        .map(|schedule| expire(daemon, repository, &snapshot, &schedule))
    {
        result.notes.push(format!(
            "old backups were not deleted: {}",
            error.error.message.chars().take(500).collect::<String>()
        ));
    }
    Ok(Some(Outcome {
        result,
        ..Outcome::default()
    }))
}

/// The file with the [`ChunkSums`] of a disk.
fn sums_name(disk_file: &str) -> String {
    format!("{disk_file}.sums")
}

/// Decides what to read of each disk, and releases the rest, which the VM then need not keep. Each plan has the
/// index of its disk.
fn plan(
    writer: &Writer,
    moment: &mut Moment,
    (disks, order): (&Disks, &BackupOrder),
    mut base: Option<(Parent, KnownChanges)>,
    reads_all: bool,
) -> Result<Vec<(usize, DiskPlan)>, JobError> {
    let mut plans = Vec::new();
    for (index, (id, volume)) in disks.files.iter().enumerate() {
        let (size_bytes, name) = (moment.sizes[index], godwit_api::disk_file_name(id));
        // The definition lacks the disk of an attached backup.
        let Some(disk) = order.definition.disks.iter().find(|disk| disk.file == name) else {
            moment.skip(index, 0..size_bytes)?;
            continue;
        };
        let (mut file, mut lookups, mut sums) = (None, Vec::new(), None);
        let (step, has_digests) = (chunk_bytes(size_bytes), volume.digests.is_some());
        let count = size_bytes.div_ceil(step) as usize;
        if let Some((parent, known)) = &mut base
            && let Some(exited) = known
                .exited
                .iter()
                .map(|record| record.get(id))
                .collect::<Option<Vec<_>>>()
        {
            let own = moment.changes(index, known.since)?;
            let all = exited.into_iter().chain(&own);
            lookups.extend(all.map(|changes| changes.lookup(size_bytes)));
            file = parent
                .files
                .extract_if(.., |file| file.name == disk.file)
                .next();
            let stored = parent
                .files
                .iter()
                .find(|file| file.name == sums_name(&disk.file));
            let found = stored
                .filter(|_| has_digests)
                .map(|file| writer.read_sums(file));
            sums = found
                .transpose()?
                .flatten()
                .filter(|sums| sums.len() == count);
        }
        // The first backup after an upgrade reads everything, because its parent has no sums.
        let reads_all = reads_all || has_digests && sums.is_none();
        let plan = writer.plan(
            size_bytes,
            file,
            |range| lookups.iter().any(|has_changed| has_changed(&range)),
            reads_all,
        );
        let mut chunks = ChunkSums {
            sums: vec![0; count],
            is_reused: vec![false; count],
        };
        for range in plan.skipped() {
            for chunk in (range.start / step) as usize..range.end.div_ceil(step) as usize {
                let sum = sums.as_ref().map_or(0, |sums| sums[chunk]);
                (chunks.sums[chunk], chunks.is_reused[chunk]) = (sum, true);
            }
            moment.skip(index, range)?;
        }
        let verifier = &mut moment.verifiers[index];
        (verifier.chunk_bytes, verifier.chunks) = (step, has_digests.then_some(chunks));
        plans.push((index, plan));
    }
    Ok(plans)
}

/// Deletes the backups of the same VM and schedule that the schedule does not keep (BAK-17).
fn expire(
    daemon: &Daemon,
    repository: &Repository,
    new: &Snapshot,
    schedule: &Retain,
) -> Result<(), JobError> {
    let zone = time_zone(&schedule.time_zone).ok_or_else(|| {
        other_error(std::io::Error::other(
            "this node lacks the schedule's time zone",
        ))
    })?;
    let mut own = repository.snapshots()?.0;
    // A backup from the future, made with a wrong clock, must not use up the counts.
    own.retain(|other| {
        other.time <= new.time
            && [tags::VM, tags::SCHEDULE_ID]
                .iter()
                .all(|key| other.tag(key) == new.tag(key))
    });
    let times = Vec::from_iter(own.iter().map(|snapshot| snapshot.time));
    let is_kept = retained(&times, schedule.keep, &zone);
    let mut expired = own
        .iter()
        .zip(is_kept)
        .filter(|(snapshot, is_kept)| !is_kept && snapshot.id != new.id);
    daemon.ask::<()>(Question::Listed {
        backups: expired
            .clone()
            .map(|(snapshot, _)| view(snapshot))
            .collect(),
        are_expired: true,
    })?;
    Ok(expired.try_for_each(|(snapshot, _)| repository.forget(snapshot.id))?)
}
