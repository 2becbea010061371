//! Copies disks into new volumes, or to standard output.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use godwit_backup::Chunk;
use godwit_storage::VolumeFile;
use rustix::fs::SeekFrom;

use super::disks::{Moment, read_file};
use super::output::NewVolume;
use super::{Daemon, space};
use crate::jobs::protocol::{Disks, Identity, JobError, Outcome, Output};

const CHUNK_BYTES: u64 = 1 << 20;
/// Sharing extents locks the file against the VM's writes, so each call takes only this much.
const SHARE_BYTES: u64 = 16 << 20;
/// No cloud-init seed is larger.
const MAX_SEED_BYTES: u64 = 32 << 20;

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
) -> Result<Outcome, JobError> {
    let volumes = outputs
        .iter()
        .map(|output| NewVolume::open(daemon, output))
        .collect::<Result<Vec<_>, _>>()?;
    let files: Vec<Option<File>> = disks
        .files
        .iter()
        .map(|(_, file)| file.open(false).ok().filter(|_| !file.is_rbd))
        .collect();
    let shared: Vec<Option<&File>> = files
        .iter()
        .zip(outputs)
        .map(|(file, output)| file.as_ref().filter(|file| can_share(file, &output.file)))
        .collect();
    let needs = files
        .iter()
        .zip(&shared)
        .zip(&volumes)
        .filter(|((_, shared), _)| shared.is_none());
    space::check(
        daemon,
        &Vec::from_iter(needs.filter_map(|((file, _), volume)| {
            Some((&volume.file, space::allocated(file.as_ref()?)))
        })),
    )?;

    let memory = (outputs.len() > disks.files.len())
        .then(|| tempfile::tempfile_in(&disks.scratch))
        .transpose()?;
    if let Some(memory) = &memory {
        // The VM's process writes it, and cannot be stopped half way.
        space::check(
            daemon,
            &[(memory, outputs[disks.files.len()].file.size_bytes)],
        )?;
        daemon.begin_step("saving memory", 0);
    }
    let mut moment = Moment::take(daemon, disks, memory.as_ref())?;
    let mut outcome = Outcome {
        result: moment.result.clone(),
        sizes: moment.sizes.clone(),
        image: None,
    };
    outcome.sizes.extend(
        outputs
            .get(disks.files.len())
            .map(|output| output.file.size_bytes),
    );
    daemon.begin_step("copying", outcome.sizes.iter().sum());
    for (index, (volume, &size_bytes)) in volumes.iter().zip(&outcome.sizes).enumerate() {
        volume.set_size(size_bytes)?;
        let write = |offset, bytes: &[u8]| volume.write(offset, bytes);
        // The process may have another file open than the one that has the name now.
        let inode = moment
            .captured()
            .and_then(|captured| captured.disks.get(index))
            .map(|disk| disk.inode);
        let is_same = |file: &&File| {
            inode.is_none_or(|inode| inode == file.metadata().ok().map(|found| found.ino()))
        };
        outcome.result.read_bytes += match (shared.get(index), &memory) {
            (None, Some(memory)) => each_chunk(
                daemon,
                size_bytes,
                |offset, buffer| read_file(memory, offset, buffer),
                write,
            )?,
            (file, _) => match file.copied().flatten().filter(is_same) {
                Some(file) => share(daemon, &mut moment, index, file, &volume.file)?,
                None => each_chunk(
                    daemon,
                    size_bytes,
                    |offset, buffer| moment.read(index, offset, buffer),
                    write,
                )?,
            },
        };
        if let Some(identity) = identity.filter(|_| size_bytes <= MAX_SEED_BYTES) {
            let mut content = vec![0; size_bytes as usize];
            volume.file.read_exact_at(&mut content, 0)?;
            if godwit_image::change_seed_identity(
                &mut content,
                &identity.instance_id,
                &identity.hostname,
            ) {
                volume.file.write_all_at(&content, 0)?;
            }
        }
    }
    moment.finish()?;
    for volume in &volumes {
        outcome.result.stored_bytes += volume.finish()?;
    }
    Ok(outcome)
}

/// Whether the file system can share extents between `from` and the new volume, as XFS and Btrfs can.
fn can_share(from: &File, to: &VolumeFile) -> bool {
    let probe = || -> io::Result<bool> {
        let dir = to.path.parent().ok_or(io::ErrorKind::NotFound)?;
        let (first, second) = (tempfile::tempfile_in(dir)?, tempfile::tempfile_in(dir)?);
        first.write_all_at(&[1; 4096], 0)?;
        rustix::fs::ioctl_ficlone(&second, &first)?;
        Ok(first.metadata()?.dev() == from.metadata()?.dev())
    };
    // A file server's idea of the data may be behind that of the VM's node.
    !to.is_shared && probe().unwrap_or(false)
}

/// Shares the extents of the file that the VM is writing to, and then repairs the regions that it has changed since the
/// moment. Returns the bytes that were read.
fn share(
    daemon: &Daemon,
    moment: &mut Moment,
    index: usize,
    from: &File,
    to: &File,
) -> io::Result<u64> {
    let (size_bytes, mut offset) = (moment.sizes[index], 0);
    loop {
        daemon.check()?;
        let mut start = match rustix::fs::seek(from, SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => break,
            Ok(start) if start >= size_bytes => break,
            start => start?,
        };
        let end = rustix::fs::seek(from, SeekFrom::Hole(start))?
            .clamp(start + 1, start + SHARE_BYTES)
            .min(size_bytes);
        while start < end {
            let (mut written, length) = (start, (end - start) as usize);
            if rustix::fs::copy_file_range(from, Some(&mut start), to, Some(&mut written), length)?
                == 0
            {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        daemon.advance(end - std::mem::replace(&mut offset, end));
    }
    daemon.advance(size_bytes - offset);
    let Some(changes) = moment
        .captured()
        .map(|captured| captured.number)
        .map(|number| moment.changes(index, number))
        .transpose()?
        .flatten()
    else {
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
        if moment.read(index, range.start, chunk)? != Chunk::Data {
            chunk.fill(0);
        }
        rustix::fs::fallocate(
            to,
            rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE,
            range.start,
            chunk.len() as u64,
        )?;
        godwit_image::write_sparse(to, chunk, range.start).map_err(io::Error::other)?;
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
    let (size_bytes, mut out) = (
        moment.sizes[index],
        File::from(io::stdout().as_fd().try_clone_to_owned()?),
    );
    let write = |offset: u64, bytes: &[u8]| match bytes.iter().any(|byte| *byte != 0) {
        true => out.write_all(
            &[
                &offset.to_le_bytes()[..],
                &(bytes.len() as u32).to_le_bytes(),
                bytes,
            ]
            .concat(),
        ),
        false => Ok(()),
    };
    each_chunk(
        daemon,
        size_bytes,
        |offset, buffer| moment.read(index, offset, buffer),
        write,
    )?;
    let result = moment.result.clone();
    moment.finish()?;
    Ok(Outcome {
        result,
        sizes: vec![size_bytes],
        image: None,
    })
}
