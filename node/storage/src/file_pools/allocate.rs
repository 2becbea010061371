//! Allocates and formats the file of a pool.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_system::size::bytes;
use rustix::fs::{FallocateFlags, fallocate};

use super::{CHECK_DISK, SUFFIX, crash_point, failed, name_with};
use crate::directory::Directory;
use crate::pool_space::{BLOCK_BYTES, reserve_bytes};

/// A file with this suffix has never been mounted.
pub(super) const PARTIAL_SUFFIX: &str = ".partial";
pub(super) const XFS_BLOCK_BYTES: u64 = 4096;
/// The share of the pool that inodes may take.
pub(super) const INODE_PERCENT: u32 = 5;
const FORMAT_TIMEOUT: Duration = Duration::from_secs(300);

/// Formats a new file, which gets the pool's name once it is complete and only if that name is free.
pub(super) fn create(
    directory: &Directory,
    mount_point: &Path,
    size_bytes: u64,
) -> Result<(), CodedError> {
    let partial = name_with(mount_point, PARTIAL_SUFFIX);
    let path = directory.path().join(&partial);
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let file = file.map_err(failed("create", &path, CHECK_DISK))?;
    crash_point();
    // With a descriptor instead of a name, a process that outlives this daemon cannot format the next daemon's file.
    let options = format!(
        "-q -K -m reflink=1 -b size={XFS_BLOCK_BYTES} -s size=4096 -i maxpct={INODE_PERCENT} /proc/self/fd/0"
    );
    let created = mkfs(&["-V"], &file).and_then(|()| {
        extend(directory, &file, size_bytes)?;
        mkfs(&Vec::from_iter(options.split(' ')), &file)?;
        crash_point();
        file.sync_all()
            .inspect(|()| crash_point())
            .and_then(|()| directory.rename_no_replace(&partial, &name_with(mount_point, SUFFIX)))
            .inspect(|()| crash_point())
            .and_then(|()| directory.sync())
            .map_err(failed("complete", &path, CHECK_DISK))
    });
    if created.is_err() {
        // The next scan tries again.
        let _ = directory.remove(&partial);
    }
    created
}

/// Makes `file` at least `size_bytes` long, without holes, and returns its length. After an error it has its old length.
pub(super) fn extend(
    directory: &Directory,
    file: &File,
    size_bytes: u64,
) -> Result<u64, CodedError> {
    let unusable = |error: io::Error| {
        let fix = "choose a smaller size; the file system must support preallocation and files of that size";
        failed("allocate a file in", directory.path(), fix)(error)
    };
    let length = file.metadata().map_err(unusable)?.len();
    // An interrupted growth may have left blocks past the end, or a length that is not durable.
    file.set_len(length)
        .and_then(|()| file.sync_all())
        .map_err(unusable)?;
    let allocated = file.metadata().map_err(unusable)?.blocks() * BLOCK_BYTES;
    let size = size_bytes.max(length);
    // A copy of the file may be sparse.
    let start = if allocated < length { 0 } else { length };
    if start == size {
        return Ok(size);
    }
    let capacity = directory.capacity().map_err(unusable)?;
    // The Raft store is usually on the same file system.
    let reserve = 2 * reserve_bytes(capacity.total);
    if capacity.free < size.saturating_sub(allocated) + reserve {
        // Without the free space, because each change of this text is a log entry.
        let text = format!(
            "not enough free space in {} for a pool of {} and a reserve of {}",
            directory.path().display(),
            bytes(size),
            bytes(reserve)
        );
        return Err(CodedError::new(ErrorCode::Disk, text)
            .with_fix("free up space, or choose a smaller size with `godwit pool set --size`"));
    }
    if let Err(error) = fallocate(file, FallocateFlags::KEEP_SIZE, start, size - start) {
        // Frees what was allocated past the end.
        file.set_len(length).map_err(unusable)?;
        return Err(unusable(error.into()));
    }
    crash_point();
    file.set_len(size)
        .inspect(|()| crash_point())
        .and_then(|()| file.sync_all())
        .map_err(unusable)?;
    crash_point();
    Ok(size)
}

fn mkfs(arguments: &[&str], input: &File) -> Result<(), CodedError> {
    let run = || {
        let mut child = Command::new("mkfs.xfs")
            .args(arguments)
            .stdin(input.try_clone()?)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let deadline = Instant::now() + FORMAT_TIMEOUT;
        while child.try_wait()?.is_none() {
            if Instant::now() > deadline {
                child.kill()?;
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let output = child.wait_with_output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let line: String = errors
            .chars()
            .take_while(|c| !c.is_control())
            .take(200)
            .collect();
        match output.status.success() {
            true => Ok(()),
            false => Err(io::Error::other(format!("{line} ({})", output.status))),
        }
    };
    run().map_err(failed(
        "run",
        Path::new("mkfs.xfs"),
        "install xfsprogs 5.1 or newer on the node",
    ))
}
