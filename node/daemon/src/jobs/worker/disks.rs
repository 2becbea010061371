//! Reads the disks of a VM or a snapshot at one moment: from their files, or through the VM's process.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use godwit_backup::{Chunk, Source};
use godwit_guest::guest_process::capture::{CaptureReader, Captured};
use godwit_guest::guest_process::changes::Changes;
use godwit_guest::guest_process::client::{Client, ClientError};
use godwit_proto::api::Consistency;
use godwit_proto::cluster::JobResult;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_storage::VolumeFile;
use godwit_storage::live_clone::replace_range;
use rustix::fs::SeekFrom;

use super::copy::CHUNK_BYTES;
use super::verifier::Verifier;
use super::{Daemon, space};
use crate::host::clock::now_millis;
use crate::jobs::printable;
use crate::jobs::protocol::{Disks, JobError};

/// A job has a limit on its notes.
const MAX_DAMAGE_NOTES: usize = 4;
const SECTOR_BYTES: u64 = 512;
/// How long a capture is retried while the state of the VM's process does not allow it.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(5);
const CAPTURE_INTERVAL: Duration = Duration::from_millis(250);

/// Reads a file as a disk that may be longer.
pub(super) fn read_file(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<Chunk> {
    let data = match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(rustix::io::Errno::NXIO) => u64::MAX,
        found => found.unwrap_or(offset),
    };
    if data >= offset + buffer.len() as u64 {
        return Ok(Chunk::ZerosUntil(data));
    }
    let (inside, outside) = buffer.split_at_mut(
        file.metadata()?
            .len()
            .saturating_sub(offset)
            .min(buffer.len() as u64) as usize,
    );
    outside.fill(0);
    file.read_exact_at(inside, offset).map(|()| Chunk::Data)
}

enum Reader {
    /// `None` for a blank volume without a file.
    Files(Vec<Option<File>>),
    Process(CaptureReader, Captured),
}

impl Reader {
    fn read(&mut self, disk: usize, offset: u64, buffer: &mut [u8]) -> io::Result<Chunk> {
        match self {
            Self::Files(files) => files[disk]
                .as_ref()
                .map_or(Ok(Chunk::ZerosUntil(u64::MAX)), |file| {
                    read_file(file, offset, buffer)
                }),
            Self::Process(reader, _) => Ok(reader
                .read(disk, offset, buffer)?
                .map_or(Chunk::Data, Chunk::ZerosUntil)),
        }
    }
}

/// The disks at one moment.
pub(super) struct Moment {
    daemon: Arc<Daemon>,
    reader: Reader,
    /// Where the process keeps what the VM overwrites.
    scratch: Vec<File>,
    pub(super) sizes: Vec<u64>,
    pub(super) verifiers: Vec<Verifier>,
    /// When it was taken, and how.
    pub(super) result: JobResult,
}

impl Moment {
    /// A running VM writes its memory to `memory`, if that is given.
    pub(super) fn take(
        daemon: &Arc<Daemon>,
        disks: &Disks,
        memory: Option<&File>,
    ) -> Result<Self, JobError> {
        let mut result = JobResult {
            consistency: Some(Consistency::Stopped),
            ..JobResult::default()
        };
        let mut scratch = Vec::new();
        let files = Vec::from_iter(
            disks
                .files
                .iter()
                .map(|(_, file)| file.digests.and_then(|_| file.open(false).ok())),
        );
        let digests = |index: usize| {
            let file = files[index].as_ref();
            file.map(|file| disks.files[index].1.read_digests(file))
                .unwrap_or_default()
        };
        let before = Vec::from_iter((0..files.len()).map(digests));
        let (reader, sizes): (_, Vec<u64>) = match &disks.socket {
            None if memory.is_some() => {
                let text = "the VM has stopped, so it has no memory";
                return Err(CodedError::new(ErrorCode::WrongState, text).into());
            }
            None => {
                let (files, sizes) = disks
                    .files
                    .iter()
                    .map(|(_, file)| open_stopped(file))
                    .collect::<Result<_, _>>()?;
                (Reader::Files(files), sizes)
            }
            Some(socket) => {
                for (_, file) in &disks.files {
                    let pool = file.path.parent().filter(|_| !file.is_shared);
                    let file = tempfile::tempfile_in(pool.unwrap_or(&disks.scratch))?;
                    space::watch(
                        daemon,
                        &file,
                        "the old content of the blocks that the VM has overwritten meanwhile",
                    )?;
                    scratch.push(file);
                }
                let (reader, captured) = begin_capture(daemon, socket, &scratch, memory)?;
                let ids = captured.disks.iter().map(|disk| &disk.id);
                if !ids.eq(disks.files.iter().map(|(id, _)| id)) {
                    let text = "the VM's process has other disks than its configuration";
                    return Err(CodedError::new(ErrorCode::WrongState, text).into());
                }
                (result.consistency, result.pause_us) =
                    (Some(captured.consistency), Some(captured.pause_us));
                let reason = captured
                    .unfrozen
                    .as_deref()
                    .map(|text| printable(text, 200));
                result
                    .notes
                    .extend(reason.map(|reason| format!("crash-consistent, because {reason}")));
                result.notes.extend(captured.may_be_frozen.then(|| {
                    "warning: the guest agent has not confirmed the thaw, which is repeated until it does; if the VM hangs, restart the agent or run `fsfreeze --unfreeze` in it".into()
                }));
                // The process's word is only a claim, and a size determines how much memory this process needs.
                let sizes = captured
                    .disks
                    .iter()
                    .zip(&disks.files)
                    .map(|(disk, (_, file))| {
                        let limit = std::fs::metadata(&file.path)
                            .map_or(0, |found| found.len())
                            .max(file.size_bytes.next_multiple_of(4096));
                        (disk.size_bytes <= limit)
                            .then_some(disk.size_bytes)
                            .ok_or_else(|| io::Error::other("the disk is larger than its file"))
                    });
                let sizes = sizes.collect::<Result<_, _>>()?;
                (Reader::Process(reader, captured), sizes)
            }
        };
        result.taken_ms = Some(now_millis().as_millis());
        let mut moment = Self {
            daemon: daemon.clone(),
            reader,
            scratch,
            sizes,
            verifiers: Vec::new(),
            result,
        };
        for (index, mut table) in before.into_iter().enumerate() {
            // A write erases a digest first, so one that was there before and after the capture is that of its content.
            if disks.socket.is_some() {
                table.intersect(&digests(index));
            }
            let size_bytes = moment.sizes[index];
            let is_same = |file: &File| {
                moment.is_of(index, file)
                    && file.metadata().is_ok_and(|found| found.len() == size_bytes)
            };
            if !files[index].as_ref().is_some_and(is_same) {
                table.0.clear();
            }
            moment.verifiers.push(Verifier::new(
                disks.files[index].1.digests,
                table,
                size_bytes,
            ));
        }
        Ok(moment)
    }

    /// Releases all disks but one, so that the VM need not keep their content.
    pub(super) fn of_one(
        daemon: &Arc<Daemon>,
        disks: &Disks,
        index: usize,
    ) -> Result<Self, JobError> {
        let mut moment = Self::take(daemon, disks, None)?;
        for other in (0..moment.sizes.len()).filter(|other| *other != index) {
            moment.skip(other, 0..moment.sizes[other])?;
        }
        Ok(moment)
    }

    /// What the process has captured, if the VM is running.
    pub(super) const fn captured(&self) -> Option<&Captured> {
        match &self.reader {
            Reader::Files(_) => None,
            Reader::Process(_, captured) => Some(captured),
        }
    }

    pub(super) fn read(
        &mut self,
        disk: usize,
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<Chunk> {
        self.daemon.check()?;
        let mut read = |offset, buffer: &mut [u8]| self.reader.read(disk, offset, buffer);
        self.verifiers[disk].read(&self.daemon, &mut read, offset, buffer)
    }

    /// As [`Moment::read`], for a disk of which only some chunks are read. Nothing is verified.
    pub(super) fn read_unverified(
        &mut self,
        disk: usize,
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<Chunk> {
        self.daemon.check()?;
        self.reader.read(disk, offset, buffer)
    }

    pub(super) fn skip(&mut self, disk: usize, range: Range<u64>) -> io::Result<()> {
        match &mut self.reader {
            Reader::Files(_) => Ok(()),
            Reader::Process(reader, _) => reader.skip(disk, range),
        }
    }

    /// What the running process has written after the capture with this number; `None` if there is no process.
    pub(super) fn changes(&mut self, disk: usize, since: u32) -> io::Result<Option<Changes>> {
        match &mut self.reader {
            Reader::Files(_) => Ok(None),
            Reader::Process(reader, _) => reader.changes(disk, since).map(Some),
        }
    }

    /// Whether `file` is that of the disk. The process may have another one open than the one that has the name now.
    pub(super) fn is_of(&self, disk: usize, file: &File) -> bool {
        self.captured().is_none_or(|captured| {
            captured.disks[disk].inode == file.metadata().ok().map(|found| found.ino())
        })
    }

    /// Where a disk that has not been read differs from the moment by now. `None` if its process is too old to list that.
    pub(super) fn overwritten(&mut self, disk: usize) -> io::Result<Option<Vec<Range<u64>>>> {
        match &mut self.reader {
            Reader::Files(_) => Ok(Some(Vec::new())),
            Reader::Process(reader, captured) if captured.lists_saved => {
                reader.saved(disk, self.sizes[disk]).map(Some)
            }
            Reader::Process(..) => Ok(None),
        }
    }

    /// Releases a disk, and writes the old content of its [overwritten](Self::overwritten) ranges to its clone. Returns their size.
    pub(super) fn restore(
        &mut self,
        disk: usize,
        ranges: &[Range<u64>],
        clone: &File,
    ) -> io::Result<u64> {
        self.skip(disk, 0..self.sizes[disk])?;
        let mut buffer = Vec::new();
        for range in ranges {
            for offset in range.clone().step_by(CHUNK_BYTES as usize) {
                self.daemon.check()?;
                buffer.resize(CHUNK_BYTES.min(range.end - offset) as usize, 0);
                self.scratch[disk].read_exact_at(&mut buffer, offset)?;
                replace_range(clone, offset, &buffer)?;
            }
        }
        // This fails if the capture has failed meanwhile, which empties the scratch file.
        self.skip(disk, 0..self.sizes[disk])?;
        Ok(ranges.iter().map(|range| range.end - range.start).sum())
    }

    /// Releases the VM, and checks that what was read is valid: after a failed writeback, a scratch file reads as zeros.
    /// Returns what the user should know about damage.
    pub(super) fn finish(mut self) -> io::Result<Vec<String>> {
        drop(self.reader);
        for file in &self.scratch {
            file.set_len(0).and_then(|()| file.sync_data())?;
        }
        let mut notes = Vec::new();
        for verifier in &mut self.verifiers {
            notes.extend(verifier.finish(&self.daemon)?);
        }
        notes.truncate(MAX_DAMAGE_NOTES);
        Ok(notes)
    }

    pub(super) const fn disk(&mut self, index: usize) -> Disk<'_> {
        Disk(self, index)
    }
}

/// A job may begin as soon as the log has ended a migration, which the VM's process learns later.
fn begin_capture(
    daemon: &Daemon,
    socket: &Path,
    scratch: &[File],
    memory: Option<&File>,
) -> Result<(CaptureReader, Captured), JobError> {
    let deadline = Instant::now() + CAPTURE_TIMEOUT;
    loop {
        match CaptureReader::begin(Client::connect(socket)?, scratch, memory) {
            Err(ClientError::Refused(error))
                if error.code() == ErrorCode::WrongState && Instant::now() < deadline => {}
            result => return result.map_err(JobError::from),
        }
        std::thread::sleep(CAPTURE_INTERVAL);
        daemon.check()?;
        // The process expects empty files, and may have written to them before it failed.
        for file in scratch.iter().chain(memory) {
            file.set_len(0)?;
        }
    }
}

/// A file that was enlarged by hand counts with its real size, as it does for a VM.
fn open_stopped(volume: &VolumeFile) -> io::Result<(Option<File>, u64)> {
    let file = match volume.open(false) {
        Err(error) if volume.is_blank && error.kind() == io::ErrorKind::NotFound => {
            return Ok((None, volume.size_bytes));
        }
        file => file?,
    };
    let length = file.metadata()?.len();
    if length < volume.size_bytes && !volume.is_blank && !volume.is_rbd {
        return Err(io::Error::other(format!(
            "{} is shorter than its volume",
            volume.path.display()
        )));
    }
    Ok((
        Some(file),
        (length - length % SECTOR_BYTES).max(volume.size_bytes),
    ))
}

/// One disk of a [`Moment`].
pub(super) struct Disk<'a>(&'a mut Moment, usize);

impl Source for Disk<'_> {
    fn read(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<Chunk> {
        self.0.read(self.1, offset, buffer)
    }
}
