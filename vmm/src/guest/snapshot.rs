//! A snapshot on disk: a directory with two files.
//!
//! `state` holds the records of [`super::save`] and one that describes `memory`, the file with the guest's memory. A
//! snapshot is written to a directory beside its final place and renamed when it is completely on disk, so a
//! directory with the final name is always complete.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use godwit_proto::process::SnapshotReport;

use super::error::GuestError;
use super::{Guest, Phase, save, wrong_state};
use crate::memory::image;

/// The file of the records.
pub(super) const STATE_FILE: &str = "state";
/// The file of the guest's memory, sparse.
pub(super) const MEMORY_FILE: &str = "memory";
/// Largest state file that is accepted, bytes: 64 vCPUs and 31 devices need less than a tenth.
const MAX_STATE_BYTES: u64 = 64 << 20;

pub(super) fn take(guest: &Guest, dir: &Path) -> Result<SnapshotReport, GuestError> {
    let begin = Instant::now();
    let partial = PartialSnapshot::create(dir)?;
    let report = take_into(guest, &partial.memory()?, &partial.state()?)?;
    partial.publish()?;
    Ok(SnapshotReport {
        total_ns: begin.elapsed().as_nanos() as u64,
        ..report
    })
}

pub(super) fn take_into(
    guest: &Guest,
    memory: &File,
    state: &File,
) -> Result<SnapshotReport, GuestError> {
    let begin = Instant::now();
    // Existing content would show through the holes of the memory file, or follow the state.
    for (name, file) in [(MEMORY_FILE, memory), (STATE_FILE, state)] {
        is_empty(file).map_err(|source| GuestError::SnapshotFile { name, source })?;
    }
    let _turn = guest.turn();
    guest.has_all_memory("snapshot")?;
    let was_running = match guest.current() {
        Phase::Running => {
            guest.pause_in_turn()?;
            true
        }
        Phase::Paused | Phase::Created => false,
        other @ (Phase::Waiting | Phase::Lost) => return Err(wrong_state("snapshot", other)),
    };
    let paused = Instant::now();
    let written = guest
        .complete_memory()
        .and_then(|()| fill(guest, memory, state));
    let pause = was_running.then(|| paused.elapsed());
    if was_running {
        guest.resume_in_turn()?;
    }
    Ok(SnapshotReport {
        bytes_written: written?,
        pause_ns: pause.map_or(0, |pause| pause.as_nanos() as u64),
        total_ns: begin.elapsed().as_nanos() as u64,
    })
}

/// Writes both files and returns the number of bytes. The files are not synced here, so that a running guest does
/// not wait for the disk.
fn fill(guest: &Guest, memory: &File, mut state: &File) -> Result<u64, GuestError> {
    let (description, memory_bytes) = image::write(&guest.machine.ram, memory)?;
    let mut records = save::records(guest)?;
    records.push(&description)?;
    let bytes = records.finish()?;
    let written = state.write_all(&bytes);
    written.map_err(|source| GuestError::SnapshotFile {
        name: STATE_FILE,
        source,
    })?;
    Ok(memory_bytes + bytes.len() as u64)
}

fn is_empty(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    match metadata.is_file() && metadata.len() == 0 {
        true => Ok(()),
        false => Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the file is not empty",
        )),
    }
}

/// A snapshot that is being written, in a directory beside its final place; removed unless it is published. A
/// process with access to that place creates it, and may let another process write the files
/// ([`Guest::snapshot_into`]).
#[derive(Debug)]
pub struct PartialSnapshot {
    place: PathBuf,
    path: PathBuf,
    published: bool,
}

impl PartialSnapshot {
    /// Creates the directory for a snapshot at `place`, which must not exist.
    ///
    /// # Errors
    /// [`GuestError::SnapshotExists`], or [`GuestError::SnapshotWrite`] when the directory cannot be created.
    pub fn create(place: &Path) -> Result<Self, GuestError> {
        if place.symlink_metadata().is_ok() {
            return Err(GuestError::SnapshotExists { path: place.into() });
        }
        let mut name = place.file_name().unwrap_or_default().to_owned();
        name.push(format!(".partial-{}", std::process::id()));
        let path = place.with_file_name(name);
        // The snapshot will contain all secrets of the guest.
        let made = DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|source| write_error(&path, source))?;
        Ok(Self {
            place: place.into(),
            path,
            published: false,
        })
    }

    /// Creates the file for the guest's memory.
    ///
    /// # Errors
    /// [`GuestError::SnapshotWrite`], also when the file exists already.
    pub fn memory(&self) -> Result<File, GuestError> {
        self.file(MEMORY_FILE)
    }

    /// Creates the file for the guest's state.
    ///
    /// # Errors
    /// [`GuestError::SnapshotWrite`], also when the file exists already.
    pub fn state(&self) -> Result<File, GuestError> {
        self.file(STATE_FILE)
    }

    /// Creates a file that only this user can access.
    fn file(&self, name: &str) -> Result<File, GuestError> {
        let path = self.path.join(name);
        let mut options = File::options();
        let made = options.write(true).create_new(true).mode(0o600).open(&path);
        made.map_err(|source| write_error(&path, source))
    }

    /// Syncs everything to disk and renames the directory to its final place.
    ///
    /// # Errors
    /// [`GuestError::SnapshotWrite`].
    pub fn publish(mut self) -> Result<(), GuestError> {
        for name in [MEMORY_FILE, STATE_FILE] {
            sync(&self.path.join(name))?;
        }
        sync(&self.path)?;
        // NFS rejects `RENAME_NOREPLACE`. After this check, rename(2) can at worst replace an empty directory.
        if self.place.symlink_metadata().is_ok() {
            return Err(write_error(
                &self.place,
                io::ErrorKind::AlreadyExists.into(),
            ));
        }
        fs::rename(&self.path, &self.place).map_err(|source| write_error(&self.place, source))?;
        self.published = true;
        match self.place.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => sync(parent),
            _ => sync(Path::new(".")),
        }
    }
}

impl Drop for PartialSnapshot {
    fn drop(&mut self) {
        if !self.published
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove a partial snapshot");
        }
    }
}

fn sync(path: &Path) -> Result<(), GuestError> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(|source| write_error(path, source))
}

fn write_error(path: &Path, source: io::Error) -> GuestError {
    GuestError::SnapshotWrite {
        path: path.into(),
        source,
    }
}

/// The content of a snapshot's state file, up to a size limit.
pub(super) fn read_state(dir: &Path) -> Result<Vec<u8>, GuestError> {
    let path = dir.join(STATE_FILE);
    let mut bytes = Vec::new();
    File::open(&path)
        .and_then(|file| file.take(MAX_STATE_BYTES).read_to_end(&mut bytes))
        .map_err(|source| GuestError::SnapshotRead { path, source })?;
    Ok(bytes)
}
