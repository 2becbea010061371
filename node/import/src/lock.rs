//! Opens a source file for reading, and keeps writers away from it.
//!
//! QEMU takes a shared lock on byte 100 + N of an image for each permission N that it has, and on byte 200 + N for each
//! that it denies to others (`block/file-posix.c`). An import locks as a QEMU reader does, so `qemu-img` can still read the
//! file, a base image of running VMs can be imported, and the source VM cannot start.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::sys::statfs::{NFS_SUPER_MAGIC, fstatfs};

use crate::error::ImportError;

const HAS_READ: i64 = 100;
const HAS_WRITE: i64 = 101;
const DENIES_WRITE: i64 = 201;
const DENIES_RESIZE: i64 = 203;
/// The byte that libvirt's lock manager, `virtlockd`, locks.
const VIRTLOCKD: i64 = 0;
/// `CIFS_SUPER_MAGIC` and `SMB2_SUPER_MAGIC` in statfs(2).
const SMB: [u32; 2] = [0xff53_4d42, 0xfe53_4d42];

/// Opens the file or block device at a canonical path. The locks last until the last descriptor is closed.
pub(crate) fn open(path: &Path) -> Result<File, ImportError> {
    let in_use = || ImportError::InUse { path: path.into() };
    let read = ImportError::read(path);
    // Opening another kind of device can have side effects.
    let kind = path.metadata().map_err(&read)?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return Err(read(io::Error::other("not a regular file or block device")));
    }
    // This fails for a block device that is mounted or part of another one.
    let exclusive = if kind.is_file() { 0 } else { libc::O_EXCL };
    let opened = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK | exclusive)
        .open(path);
    let file = opened.map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => in_use(),
        _ => read(error),
    })?;
    // A directory may have been replaced by a link since the path was checked.
    let actual = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    if actual.is_ok_and(|actual| actual != path) {
        return Err(ImportError::Modified { path: path.into() });
    }
    match lock(&file) {
        Ok(true) => Ok(file),
        Ok(false) => Err(in_use()),
        Err(error) => Err(ImportError::unsupported(
            format!("cannot lock {path:?} to check that it is not in use: {error}"),
            "copy it to a file system that supports locks",
        )),
    }
}

/// Returns whether the file has no writer.
fn lock(file: &File) -> io::Result<bool> {
    // Locking before looking means that a QEMU that starts at the same time sees this process, or is seen by it.
    for byte in [VIRTLOCKD, HAS_READ, DENIES_WRITE, DENIES_RESIZE] {
        match fcntl(file, FcntlArg::F_OFD_SETLK(&range(libc::F_RDLCK, byte))) {
            Err(Errno::EAGAIN | Errno::EACCES) => return Ok(false),
            locked => locked?,
        };
    }
    let mut other = range(libc::F_WRLCK, HAS_WRITE);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut other))?;
    // A shared lock on the whole file is that of a reader, such as a Godwit VM with a read-only disk.
    if i32::from(other.l_type) != libc::F_UNLCK && other.l_len != 0 {
        return Ok(false);
    }
    // On network file systems `flock` locks all bytes: the locks above exclude it, and `qemu-img` would see a writer.
    let system = fstatfs(file)?.filesystem_type();
    if system == NFS_SUPER_MAGIC || SMB.contains(&(system.0 as u32)) {
        return Ok(true);
    }
    match file.try_lock_shared() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

const fn range(kind: libc::c_int, byte: i64) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: byte,
        l_len: 1,
        l_pid: 0,
    }
}
