//! System calls for disk images for which neither `std` nor `vmm-sys-util` has a safe function.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::memory::iovec::Segment;

// include/uapi/linux/fs.h; these are `_IO(0x12, n)`, the same on every architecture.
const BLKSSZGET: libc::Ioctl = 0x1268;
const BLKDISCARD: libc::Ioctl = 0x1277;
const BLKZEROOUT: libc::Ioctl = 0x127f;

fn checked(result: libc::c_int) -> io::Result<()> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Locks the whole of `file` for this open file description (`F_OFD_SETLK`), shared or exclusive.
/// The lock is released when the last duplicate of the descriptor is closed, also when the process is killed. It
/// excludes QEMU too, whose image locks are of the same kind.
///
/// # Errors
/// `WouldBlock` when another open file description has a lock that excludes this one.
pub(crate) fn lock(file: BorrowedFd<'_>, exclusive: bool) -> io::Result<()> {
    let kind = if exclusive {
        libc::F_WRLCK
    } else {
        libc::F_RDLCK
    };
    // POSIX allows both error codes for a conflict.
    set_lock(file, kind).map_err(|error| match error.raw_os_error() {
        Some(libc::EACCES) => io::ErrorKind::WouldBlock.into(),
        _ => error,
    })
}

/// Releases the lock of [`lock`]; does nothing when there is none.
///
/// # Errors
/// The kernel's error.
pub(crate) fn unlock(file: BorrowedFd<'_>) -> io::Result<()> {
    set_lock(file, libc::F_UNLCK)
}

fn set_lock(file: BorrowedFd<'_>, kind: libc::c_int) -> io::Result<()> {
    // SAFETY: `flock` is plain integers, for which zero is a value.
    let mut lock: libc::flock = unsafe { MaybeUninit::zeroed().assume_init() };
    lock.l_type = kind as i16;
    lock.l_whence = libc::SEEK_SET as i16;
    // SAFETY: the kernel reads `lock`, which lives until the call has returned.
    checked(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) })
}

/// The logical block size of a block device, bytes.
///
/// # Errors
/// The kernel's error, for instance when `device` is no block device.
pub(crate) fn logical_block_bytes(device: BorrowedFd<'_>) -> io::Result<u32> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: BLKSSZGET writes one int, to which the pointer leads.
    checked(unsafe { libc::ioctl(device.as_raw_fd(), BLKSSZGET, &raw mut bytes) })?;
    u32::try_from(bytes).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// Tells a block device that the data of `len` bytes from `offset` is not needed.
///
/// # Errors
/// The kernel's error; `Unsupported` when the device cannot discard.
pub(crate) fn discard(device: BorrowedFd<'_>, offset: u64, len: u64) -> io::Result<()> {
    let range = [offset, len];
    // SAFETY: BLKDISCARD reads two u64, which is what the pointer leads to.
    checked(unsafe { libc::ioctl(device.as_raw_fd(), BLKDISCARD, range.as_ptr()) })
}

/// Atomically makes the descriptor of `file` refer to the open file `to`.
///
/// # Errors
/// The kernel's error.
pub(crate) fn redirect(file: &std::fs::File, to: &std::fs::File) -> io::Result<()> {
    // SAFETY: both descriptors are open. That of `file` stays open at all times, and `file` remains its only owner.
    let result = unsafe { libc::dup3(to.as_raw_fd(), file.as_raw_fd(), libc::O_CLOEXEC) };
    checked(result.min(0))
}

/// Zeroes `len` bytes from `offset` of a block device.
///
/// # Errors
/// The kernel's error.
pub(crate) fn zero_out(device: BorrowedFd<'_>, offset: u64, len: u64) -> io::Result<()> {
    let range = [offset, len];
    // SAFETY: BLKZEROOUT reads two u64, which is what the pointer leads to.
    checked(unsafe { libc::ioctl(device.as_raw_fd(), BLKZEROOUT, range.as_ptr()) })
}

/// The file systems that need special treatment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileSystem {
    /// Its server keeps the locks for all hosts, and may not notice when this host dies.
    Network,
    /// Before Linux 6.15, it stores a wrong checksum if a buffer of direct I/O changes in flight.
    Btrfs,
    Other,
}

#[must_use]
pub(crate) fn file_system(file: BorrowedFd<'_>) -> FileSystem {
    // The numbers (linux/magic.h) have 32 bits; `f_type` has some of them sign-extended.
    match rustix::fs::fstatfs(file).map_or(0, |found| found.f_type as u32) {
        // NFS, Ceph, and three versions of SMB.
        0x6969 | 0x00c3_6400 | 0xff53_4d42 | 0xfe53_4d42 | 0x517b => FileSystem::Network,
        0x9123_683e => FileSystem::Btrfs,
        _ => FileSystem::Other,
    }
}

/// Whether the file system is known to be mounted by one host only.
#[must_use]
pub(crate) fn is_on_local_file_system(file: BorrowedFd<'_>) -> bool {
    // ext4, XFS, Btrfs, ZFS, tmpfs and overlayfs.
    const LOCAL: [u32; 6] = [
        0xef53,
        0x5846_5342,
        0x9123_683e,
        0x2fc1_2fc1,
        0x0102_1994,
        0x794c_7630,
    ];
    rustix::fs::fstatfs(file).is_ok_and(|found| LOCAL.contains(&(found.f_type as u32)))
}

/// The alignment that direct I/O on a file needs, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DirectAlignment {
    /// Alignment of buffers in memory, a power of two.
    pub memory: u32,
    /// Alignment of offsets and lengths in the file, a power of two.
    pub offset: u32,
}

impl DirectAlignment {
    /// Whether direct I/O accepts a request. Before Linux 6.18, the length of each segment must be whole blocks.
    pub(crate) fn allows(self, offset: u64, segments: &[Segment]) -> bool {
        // A region of guest memory begins at a page of the host, so an address that is aligned in the guest is aligned there.
        offset.is_multiple_of(self.offset.into())
            && segments.iter().all(|one| {
                one.address.0.is_multiple_of(self.memory.into())
                    && one.len.is_multiple_of(self.offset.max(self.memory))
            })
    }
}

/// The alignment that direct I/O on `file` needs (`STATX_DIOALIGN`); `None` when the kernel does not tell.
pub(crate) fn direct_alignment(file: BorrowedFd<'_>) -> Option<DirectAlignment> {
    // SAFETY: `statx` is plain integers, for which zero is a value.
    let mut stat: libc::statx = unsafe { MaybeUninit::zeroed().assume_init() };
    // SAFETY: the path is an empty C string, the kernel writes one `statx` to `stat`.
    let result = unsafe {
        libc::statx(
            file.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            libc::STATX_DIOALIGN,
            &raw mut stat,
        )
    };
    let alignment = DirectAlignment {
        memory: stat.stx_dio_mem_align,
        offset: stat.stx_dio_offset_align,
    };
    let told = result == 0
        && stat.stx_mask & libc::STATX_DIOALIGN != 0
        && alignment.memory.is_power_of_two()
        && alignment.offset.is_power_of_two();
    told.then_some(alignment)
}
