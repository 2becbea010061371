//! Copies disks into new volumes, or to standard output.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use godwit_backup::Chunk;
use godwit_control_plane::state::ClonePlan;
use godwit_digests::Table;
use godwit_storage::live_clone::{CANNOT_SHARE, can_clone_into, replace_range, share_data};
use godwit_storage::{EmergencySpace, VolumeFile};

use super::disks::{Moment, read_file};
use super::output::NewVolume;
use super::{Daemon, space};
use crate::jobs::protocol::{
    CopyPurpose, Disks, Identity, JobError, Outcome, Output, Question, Report, SLOW_COPY_BYTES,
};

pub(super) const CHUNK_BYTES: u64 = 1 << 20;
/// The nominal size of a copy that shares blocks. It makes the VM's overwrites take space, so it must not begin in the reserve.
pub(super) const CLONE_BYTES: u64 = 1 << 20;

/// Leaves room for the notes of the daemon, within the limit of a job.
const MAX_NOTES: usize = 8;

/// Passes the chunks that have data to `write`, and returns how many bytes those are.
pub(super) fn each_chunk(
    daemon: &Daemon,
    size_bytes: u64,
    mut read: impl FnMut(u64, &mut [u8]) -> io::Result<Chunk>,
    mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<u64> {
    let (mut buffer, mut offset, mut read_bytes) = (vec![0; CHUNK_BYTES as usize], 0, 0);
    while offset < size_bytes {
        let length = CHUNK_BYTES.min(size_bytes - offset);
        let chunk = &mut buffer[..length as usize];
        let end = match read(offset, chunk)? {
            Chunk::ZerosUntil(end) => (end - end % CHUNK_BYTES).clamp(offset + length, size_bytes),
            Chunk::Data => {
                read_bytes += length;
                write(offset, chunk).map(|()| offset + length)?
            }
        };
        daemon.advance(end - offset);
        offset = end;
    }
    Ok(read_bytes)
}

pub(super) fn run(
    daemon: &Arc<Daemon>,
    disks: &Disks,
    outputs: &[Output],
    identity: Option<&Identity>,
    purpose: CopyPurpose,
) -> Result<Outcome, JobError> {
    let is_rollback = purpose == CopyPurpose::Rollback;
    // Even the test whether a pool shares blocks needs a little space.
    let pools = outputs
        .iter()
        .filter_map(|output| output.file.path.parent().filter(|_| !output.file.is_shared));
    let released = Vec::from_iter(pools.map(EmergencySpace::release_if_full));
    let files: Vec<Option<File>> = disks
        .files
        .iter()
        .map(|(_, file)| file.open(false).ok().filter(|_| !file.is_rbd))
        .collect();
    let mut shared: Vec<Option<&File>> = files
        .iter()
        .zip(outputs)
        .map(|(file, output)| file.as_ref().filter(|file| can_share(file, &output.file)))
        .collect();
    let released = is_rollback.then_some(released);
    check_space(daemon, &files, &shared, outputs, is_rollback)?;

    let memory = (outputs.len() > disks.files.len())
        .then(|| tempfile::tempfile_in(&disks.scratch))
        .transpose()?;
    if let Some(memory) = &memory {
        // The VM's process writes it, and cannot be stopped half way.
        let size_bytes = outputs[disks.files.len()].file.size_bytes;
        space::check(daemon, &[(memory, size_bytes)])?;
        daemon.begin_step("saving memory", 0);
    }
    let mut moment = Moment::take(daemon, disks, memory.as_ref())?;
    let images = clone_images(daemon, disks, &mut moment.result.notes)?;
    let volumes = outputs
        .iter()
        .map(|output| NewVolume::open(daemon, output))
        .collect::<Result<Vec<_>, _>>()?;
    daemon.send(&Report::Question(Question::ShareBlocks));
    let mut outcome = Outcome {
        result: moment.result.clone(),
        sizes: moment.sizes.clone(),
        ..Outcome::default()
    };
    let memory_size = outputs
        .get(disks.files.len())
        .map(|one| one.file.size_bytes);
    outcome.sizes.extend(memory_size);
    daemon.begin_step("copying", outcome.sizes.iter().sum());
    let copied = files.iter().zip(&shared).zip(outputs);
    let copied = copied.filter(|((_, shared), output)| shared.is_none() && !output.file.is_shared);
    let copied = copied.filter_map(|((file, _), _)| file.as_ref().map(space::allocated));
    if copied.sum::<u64>() >= SLOW_COPY_BYTES {
        let note = format!("the data was copied, because {CANNOT_SHARE}");
        outcome.result.notes.push(note);
    }
    for (volume, size_bytes) in volumes.iter().zip(&outcome.sizes) {
        volume.set_size(*size_bytes)?;
    }
    for (index, (file, volume)) in shared.iter_mut().zip(&volumes).enumerate() {
        *file = file.filter(|file| moment.is_of(index, file));
        if let Some(file) = file {
            share(daemon, file, &volume.file, moment.sizes[index])?;
            outcome.shared_bytes += space::allocated(&volume.file);
        }
    }
    drop(released);
    // After the last clone, and before a read makes the process forget a block.
    let cloned: Vec<usize> = daemon.receive()?;
    for (index, file) in shared.iter().enumerate() {
        if (file.is_some() || cloned.contains(&index) || images.contains(&index))
            && let Some(ranges) = moment.overwritten(index)?
        {
            outcome.overwritten.insert(index, ranges);
        }
    }
    for (index, (volume, &size_bytes)) in volumes.iter().zip(&outcome.sizes).enumerate() {
        let write = |offset, bytes: &[u8]| volume.write(offset, bytes);
        let is_cloned = shared.get(index).is_some_and(Option::is_some);
        let known = moment
            .verifiers
            .get(index)
            .map(|verifier| verifier.expected.clone());
        volume.set_digests(
            known.unwrap_or_default(),
            (!is_cloned).then_some(size_bytes),
        );
        outcome.result.read_bytes += match (shared.get(index), &memory) {
            (None, Some(memory)) => each_chunk(
                daemon,
                size_bytes,
                |offset, buffer| read_file(memory, offset, buffer),
                write,
            )?,
            (Some(file), _) if file.is_some() || images.contains(&index) => {
                match outcome.overwritten.get(&index) {
                    Some(ranges) => moment.restore(index, ranges, &volume.file)?,
                    None => restore_regions(&mut moment, index, &volume.file)?,
                }
            }
            _ => each_chunk(
                daemon,
                size_bytes,
                |offset, buffer| moment.read(index, offset, buffer),
                write,
            )?,
        };
    }
    // The VM need not keep its old blocks while the clones are verified.
    let mut verifiers = std::mem::take(&mut moment.verifiers);
    moment.finish()?;
    for (index, (volume, &size_bytes)) in volumes.iter().zip(&outcome.sizes).enumerate() {
        if let Some(verifier) = verifiers.get_mut(index) {
            if shared[index].is_some() && purpose != CopyPurpose::Snapshot {
                verifier.check_clone(daemon, &volume.file)?;
            }
            outcome.result.notes.extend(verifier.finish(daemon)?);
            outcome.result.notes.truncate(MAX_NOTES);
        }
        if let Some(identity) = identity.filter(|_| size_bytes <= ClonePlan::MAX_CLOUD_INIT_BYTES) {
            let mut content = vec![0; size_bytes as usize];
            volume.file.read_exact_at(&mut content, 0)?;
            if godwit_image::change_seed_identity(
                &mut content,
                &identity.instance_id,
                &identity.hostname,
            ) {
                volume.file.write_all_at(&content, 0)?;
                let mut table = Table::of_zeros(size_bytes);
                table.add(0, &content);
                volume.set_digests(table, None);
            }
        }
    }
    for volume in &volumes {
        outcome.result.stored_bytes += volume.finish()?;
    }
    Ok(outcome)
}

/// Checks that the copies fit into their pools.
fn check_space(
    daemon: &Daemon,
    files: &[Option<File>],
    shared: &[Option<&File>],
    outputs: &[Output],
    is_rollback: bool,
) -> Result<(), JobError> {
    let mut needs = Vec::new();
    for ((file, shared), output) in files.iter().zip(shared).zip(outputs) {
        let bytes = match (file, shared) {
            (Some(file), None) => space::allocated(file),
            (_, Some(_)) if !is_rollback => CLONE_BYTES,
            _ => continue,
        };
        needs.push((output.file.open(false)?, bytes));
    }
    let needs = Vec::from_iter(needs.iter().map(|(file, bytes)| (file, *bytes)));
    space::check(daemon, &needs)
}

/// Has the daemon create the outputs of the RBD disks. Returns the indexes of those that are clones.
fn clone_images(
    daemon: &Daemon,
    disks: &Disks,
    notes: &mut Vec<String>,
) -> Result<Vec<usize>, JobError> {
    let (mut cloned, mut note) = (Vec::new(), None);
    for (index, (id, file)) in disks.files.iter().enumerate() {
        if file.is_rbd {
            daemon.begin_step("cloning", 0);
            match daemon.ask::<Option<String>>(Question::CloneImage(index))? {
                None => cloned.push(index),
                Some(_) if file.is_blank => {}
                Some(obstacle) => note = Some(format!("disk {id} was copied, because {obstacle}")),
            }
        }
    }
    notes.extend(note);
    Ok(cloned)
}

/// Whether the file system can share extents between `from` and the new volume, as XFS and Btrfs can.
fn can_share(from: &File, to: &VolumeFile) -> bool {
    // A file server's idea of the data may be behind that of the VM's node.
    let dir = to.path.parent().filter(|_| !to.is_shared);
    dir.is_some_and(|dir| can_clone_into(from, dir))
}

fn share(daemon: &Daemon, from: &File, to: &File, size_bytes: u64) -> io::Result<()> {
    let mut offset = 0;
    while offset < size_bytes {
        daemon.check()?;
        let end = share_data(from, to, offset..size_bytes)?;
        daemon.advance(end - std::mem::replace(&mut offset, end));
    }
    Ok(())
}

/// As [`Moment::restore`], for a process of format version 3, which lists only whole regions.
fn restore_regions(moment: &mut Moment, index: usize, to: &File) -> io::Result<u64> {
    let size_bytes = moment.sizes[index];
    let number = moment.captured().map(|captured| captured.number);
    let changes = number.map(|number| moment.changes(index, number));
    let Some(changes) = changes.transpose()?.flatten() else {
        return Ok(0);
    };
    let (has_changed, mut buffer, mut read_bytes) =
        (changes.lookup(size_bytes), vec![0; CHUNK_BYTES as usize], 0);
    for range in (0..size_bytes)
        .step_by(CHUNK_BYTES as usize)
        .map(|start| start..(start + CHUNK_BYTES).min(size_bytes))
        .filter(has_changed)
    {
        let chunk = &mut buffer[..(range.end - range.start) as usize];
        if moment.read_unverified(index, range.start, chunk)? != Chunk::Data {
            chunk.fill(0);
        }
        replace_range(to, range.start, chunk)?;
        read_bytes += chunk.len() as u64;
    }
    Ok(read_bytes)
}

/// Writes the parts of `GET /v1/volumes/{volume}/export`, without the last one.
pub(super) fn export(
    daemon: &Arc<Daemon>,
    disks: &Disks,
    index: usize,
) -> Result<Outcome, JobError> {
    let mut moment = Moment::of_one(daemon, disks, index)?;
    let size_bytes = moment.sizes[index];
    let mut out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let write = |offset: u64, bytes: &[u8]| {
        let length = (bytes.len() as u32).to_le_bytes();
        match bytes.iter().any(|byte| *byte != 0) {
            true => out.write_all(&[&offset.to_le_bytes()[..], &length, bytes].concat()),
            false => Ok(()),
        }
    };
    each_chunk(
        daemon,
        size_bytes,
        |offset, buffer| moment.read(index, offset, buffer),
        write,
    )?;
    let mut result = moment.result.clone();
    result.notes.extend(moment.finish()?);
    Ok(Outcome {
        result,
        sizes: vec![size_bytes],
        ..Outcome::default()
    })
}
