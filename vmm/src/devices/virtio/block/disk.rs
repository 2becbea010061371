//! The backing of a disk: opens, checks and locks a raw image or a block device.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use godwit_holes::HoleProbe;
use rustix::fs::{Advice, FallocateFlags, OFlags, fadvise, fallocate, fcntl_getfl, fcntl_setfl};
use rustix::io::retry_on_intr;

use super::config::{BlockConfig, CacheMode, ID_BYTES, SECTOR_BYTES};
use crate::kvm::disk_ioctl::{self, DirectAlignment, FileSystem};
use crate::opened::OpenedFiles;

/// The alignment for direct I/O when the kernel does not report it.
const SAFE_ALIGNMENT: DirectAlignment = DirectAlignment {
    memory: 4096,
    offset: 4096,
};
/// The most zeroes that are written at once, bytes.
const ZERO_CHUNK: usize = 1 << 20;
/// The logical block size of some physical disks, bytes; images have [`SECTOR_BYTES`].
const LARGE_BLOCK: usize = 4096;
/// The start of the second logical block of a disk with a GUID partition table (UEFI 2.10, 5.3.2).
const GPT: &[u8] = b"EFI PART";

/// Why a disk cannot be used. Each error says what to do.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The file does not exist.
    #[error("disk {path:?} does not exist; create it, for example with `truncate -s 10G`")]
    Missing {
        /// The disk.
        path: PathBuf,
    },
    /// This user has no permission to open the disk.
    #[error(
        "cannot open disk {path:?} for {access}: permission denied; grant the user access, or attach it read-only"
    )]
    Permission {
        /// The disk.
        path: PathBuf,
        /// The requested access, in words.
        access: &'static str,
    },
    /// The path is neither a file nor a block device.
    #[error("disk {path:?} is {found}; specify a raw image or a block device")]
    Kind {
        /// The disk.
        path: PathBuf,
        /// What the path is, in words.
        found: &'static str,
    },
    /// The disk has size 0.
    #[error("disk {path:?} has size 0; resize it, for example with `truncate -s 10G`")]
    Empty {
        /// The disk.
        path: PathBuf,
    },
    /// The size is not a multiple of a sector, or of a block if direct I/O needs whole blocks.
    #[error(
        "disk {path:?} is {bytes} bytes, not a multiple of {block}: it is truncated or not a raw image; \
         extend it with `truncate`"
    )]
    Size {
        /// The disk.
        path: PathBuf,
        /// Its size.
        bytes: u64,
        /// The required unit of the size, bytes.
        block: u64,
    },
    /// Another guest, or QEMU, has the disk open.
    #[error(
        "disk {path:?} is in use by another VM; stop that VM, or attach the disk read-only to both"
    )]
    Locked {
        /// The disk.
        path: PathBuf,
    },
    /// As [`DiskError::Locked`], but the file server may also keep the lock of a host that has died.
    #[error(
        "disk {path:?} is locked on the file server; stop the other VM that uses it or, if that VM's host has \
         failed, release the host's locks on the server"
    )]
    LockedAtServer {
        /// The disk.
        path: PathBuf,
    },
    /// The filesystem does not support direct I/O.
    #[error(
        "disk {path:?} is on a file system that does not support direct I/O; use the host cache for this disk"
    )]
    Direct {
        /// The disk.
        path: PathBuf,
    },
    /// The id does not fit the serial number field.
    #[error("invalid disk ID {id:?}; use 1 to 20 bytes")]
    Id {
        /// The id.
        id: String,
    },
    /// The kernel refused for another reason.
    #[error("cannot {operation} disk {path:?}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The disk.
        path: PathBuf,
        /// The kernel's error.
        #[source]
        source: io::Error,
    },
}

/// An opened disk. Its lock is held until the disk is dropped, unless it is released earlier.
#[derive(Debug)]
pub(super) struct Disk {
    file: File,
    /// Whether this `Disk` took the lock. Others may share the open file, and with it the lock.
    is_locked: AtomicBool,
    /// Whether a flush for the host has failed. The kernel reports that only once, and the guest must learn of it too.
    has_lost_writes: AtomicBool,
    /// Whether a file server keeps the locks. It may keep them after this host has died. It may also drop them when
    /// this host is unreachable for a while; reads and writes then fail until the file is closed.
    locks_at_server: bool,
    /// Whether the file system computes checksums from the buffers of direct I/O, which a guest may change at any time.
    pub(super) has_checksums: bool,
    holes: HoleProbe,
    /// Whether a lease, rather than a lock, keeps other guests away.
    is_leased: bool,
    pub(super) retries_errors: bool,
    path: PathBuf,
    is_device: bool,
    read_only: bool,
    /// Whether discarded space may be freed on the host.
    discard: bool,
    sectors: AtomicU64,
    block_bytes: u32,
    /// The required alignment with direct I/O; `None` with the page cache.
    direct: Option<DirectAlignment>,
    /// The same for a file that was provided with direct I/O, which its configuration does not require.
    optional_direct: Option<DirectAlignment>,
    /// Whether that file has returned to the page cache, or was replaced.
    has_left_direct: AtomicBool,
}

impl Disk {
    /// Opens the disk of `config`, or takes it from `files`, then checks and locks it. Its content does not change.
    pub(super) fn open(config: &BlockConfig, files: &OpenedFiles) -> Result<Self, DiskError> {
        let disk = Self::open_unlocked(config, files)?;
        disk.claim()?;
        Ok(disk)
    }

    /// As [`Disk::open`], for a disk that another guest may use until [`Disk::claim`].
    pub(super) fn open_unlocked(
        config: &BlockConfig,
        files: &OpenedFiles,
    ) -> Result<Self, DiskError> {
        if config.id.is_empty() || config.id.len() > ID_BYTES {
            let id = config.id.clone();
            return Err(DiskError::Id { id });
        }
        let path = config.path.as_path();
        let failed = |operation| {
            move |source| DiskError::Io {
                operation,
                path: path.into(),
                source,
            }
        };
        let opened = files.find(path).unwrap_or_else(|| open_file(config));
        let mut file = opened.map_err(|error| opening(config, error))?;
        let metadata = file.metadata().map_err(failed("inspect"))?;
        let is_device = check_kind(path, metadata.file_type())?;
        let bytes = file
            .seek(SeekFrom::End(0))
            .map_err(failed("read the size of"))?;
        if bytes == 0 {
            return Err(DiskError::Empty { path: path.into() });
        }
        let direct = (config.cache == CacheMode::Direct)
            .then(|| disk_ioctl::direct_alignment(file.as_fd()).unwrap_or(SAFE_ALIGNMENT));
        let block = direct.map_or(SECTOR_BYTES, |d| SECTOR_BYTES.max(d.offset.into()));
        if !bytes.is_multiple_of(block) {
            return Err(DiskError::Size {
                path: path.into(),
                bytes,
                block,
            });
        }
        let block_bytes = if is_device {
            let size = disk_ioctl::logical_block_bytes(file.as_fd());
            size.map_err(failed("read the block size of"))?
        } else if direct.is_some() && has_large_blocks(&file) {
            LARGE_BLOCK as u32
        } else {
            // Regardless of direct I/O's alignment: partition tables count in blocks of this size.
            SECTOR_BYTES as u32
        };
        let file_system = disk_ioctl::file_system(file.as_fd());
        let flags = fcntl_getfl(&file)
            .map_err(io::Error::from)
            .map_err(failed("inspect"))?;
        let optional_direct = (direct.is_none() && flags.contains(OFlags::DIRECT))
            .then(|| disk_ioctl::direct_alignment(file.as_fd()).unwrap_or(SAFE_ALIGNMENT));
        let disk = Self {
            is_locked: AtomicBool::new(false),
            has_lost_writes: AtomicBool::new(false),
            locks_at_server: file_system == FileSystem::Network,
            has_checksums: file_system == FileSystem::Btrfs,
            holes: HoleProbe::of(&file),
            is_leased: config.is_leased,
            retries_errors: config.retries_errors && direct.is_some(),
            path: path.into(),
            is_device,
            read_only: config.read_only,
            discard: config.discard,
            sectors: AtomicU64::new(bytes / SECTOR_BYTES),
            block_bytes: block_bytes.clamp(SECTOR_BYTES as u32, 4096),
            direct,
            optional_direct,
            has_left_direct: AtomicBool::new(false),
            file,
        };
        disk.fit_cache_mode(bytes).map_err(failed("configure"))?;
        Ok(disk)
    }

    /// Ends optional direct I/O if it could not reach the end of a disk of this size, or would need a copy of all data.
    fn fit_cache_mode(&self, bytes: u64) -> io::Result<()> {
        if self
            .optional_direct
            .is_some_and(|needed| self.has_checksums || !bytes.is_multiple_of(needed.offset.into()))
        {
            tracing::warn!(
                bytes,
                "a disk's size or file system does not suit direct I/O; using the page cache"
            );
            fcntl_setfl(&self.file, OFlags::empty())?;
            self.has_left_direct.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Takes the lock that keeps other guests away. Does nothing when it is held, or when there is a lease and a file
    /// server would keep the lock after this host's death.
    pub(super) fn claim(&self) -> Result<(), DiskError> {
        if self.is_leased && self.locks_at_server {
            return Ok(());
        }
        disk_ioctl::lock(self.file.as_fd(), !self.read_only).map_err(|source| {
            let path = self.path.clone();
            match source.kind() {
                io::ErrorKind::WouldBlock if self.locks_at_server => {
                    DiskError::LockedAtServer { path }
                }
                io::ErrorKind::WouldBlock => DiskError::Locked { path },
                _ => DiskError::Io {
                    operation: "lock",
                    path,
                    source,
                },
            }
        })?;
        self.is_locked.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Releases the lock; does nothing when it is not held.
    pub(super) fn release(&self) -> Result<(), DiskError> {
        if !self.is_locked.load(Ordering::Relaxed) {
            return Ok(());
        }
        disk_ioctl::unlock(self.file.as_fd()).map_err(|source| DiskError::Io {
            operation: "unlock",
            path: self.path.clone(),
            source,
        })?;
        self.is_locked.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Makes the disk's descriptor refer to `file`, which uses the page cache. Reads in flight finish on the old one.
    pub(super) fn replace_file(&self, file: &File) -> io::Result<()> {
        if self.is_locked.load(Ordering::Relaxed) {
            disk_ioctl::lock(file.as_fd(), !self.read_only)?;
        }
        disk_ioctl::redirect(&self.file, file)?;
        self.has_left_direct.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether the guest has yet to get a write error. A mirror keeps the flag, so that a migration can check it.
    pub(super) fn lost_writes<'a>(
        &'a self,
        mirror: Option<&'a dyn super::DiskMirror>,
    ) -> &'a AtomicBool {
        mirror
            .and_then(super::DiskMirror::lost_writes)
            .unwrap_or(&self.has_lost_writes)
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// Capacity in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.sectors() * SECTOR_BYTES
    }

    /// Capacity in sectors of 512 bytes; at least 1.
    pub(super) fn sectors(&self) -> u64 {
        self.sectors.load(Ordering::Acquire)
    }

    /// Uses more of the file, which must have grown.
    pub(super) fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        let failed = |source| DiskError::Io {
            operation: "grow",
            path: self.path.clone(),
            source,
        };
        let block = self.direct.map_or(SECTOR_BYTES, |direct| {
            SECTOR_BYTES.max(direct.offset.into())
        });
        if !bytes.is_multiple_of(block) {
            return Err(DiskError::Size {
                path: self.path.clone(),
                bytes,
                block,
            });
        }
        if (&self.file).seek(SeekFrom::End(0)).map_err(failed)? < bytes {
            return Err(failed(io::Error::other(
                "the file is shorter than the new size",
            )));
        }
        self.fit_cache_mode(bytes).map_err(failed)?;
        self.sectors
            .fetch_max(bytes / SECTOR_BYTES, Ordering::AcqRel);
        Ok(())
    }

    /// The logical block size, bytes: a power of two from 512 to 4096.
    pub(super) fn block_bytes(&self) -> u32 {
        self.block_bytes
    }

    pub(super) fn can_discard(&self) -> bool {
        self.discard && !self.read_only
    }

    pub(super) fn read_only(&self) -> bool {
        self.read_only
    }

    /// The alignment that direct I/O needs; `None` with the page cache, which needs none.
    pub(super) fn direct(&self) -> Option<DirectAlignment> {
        let has_left = self.has_left_direct.load(Ordering::Acquire);
        self.direct.or(self.optional_direct.filter(|_| !has_left))
    }

    /// Reads whole blocks into any buffer, also with direct I/O.
    pub(super) fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if self.direct().is_none() {
            return self.file.read_exact_at(buffer, offset);
        }
        let mut aligned = AlignedBuffer::new(buffer.len());
        self.file.read_exact_at(aligned.bytes_mut(), offset)?;
        buffer.copy_from_slice(aligned.bytes());
        Ok(())
    }

    /// Begins to read exactly this range into the page cache, so that a read of it starts no readahead.
    pub(super) fn prefetch(&self, offset: u64, len: u64) {
        if self.direct().is_none()
            && let Some(len) = std::num::NonZero::new(len)
        {
            // The read reports any error.
            let _ = fadvise(&self.file, offset, Some(len), Advice::WillNeed);
        }
    }

    /// Whether a read always returns what was last written, by any host.
    pub(super) fn is_coherent(&self) -> bool {
        self.direct.is_some()
            || self.read_only
            || !self.is_device && disk_ioctl::is_on_local_file_system(self.file.as_fd())
    }

    /// The first offset from `offset` on that may have data; `None` if only a hole follows.
    pub(super) fn next_data(&self, offset: u64) -> Option<u64> {
        self.holes.next_data(&self.file, offset)
    }

    /// Discards the content of a range, in bytes; its content is undefined afterwards.
    pub(super) fn discard(&self, offset: u64, len: u64) -> io::Result<()> {
        if self.is_device {
            return disk_ioctl::discard(self.file.as_fd(), offset, len);
        }
        self.change_range(FallocateFlags::PUNCH_HOLE, offset, len)
    }

    /// Zeroes a range, in bytes. `unmap` allows freeing its space, if the disk's configuration does too. If direct I/O
    /// needs whole blocks, the rest of the first and the last block is rewritten, so there must be no other write to
    /// them meanwhile.
    pub(super) fn write_zeroes(&self, offset: u64, len: u64, unmap: bool) -> io::Result<()> {
        if self.is_device {
            return disk_ioctl::zero_out(self.file.as_fd(), offset, len);
        }
        let mode = if unmap && self.discard {
            FallocateFlags::PUNCH_HOLE
        } else {
            FallocateFlags::ZERO_RANGE
        };
        match self.change_range(mode, offset, len) {
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                self.write_out_zeroes(offset, len)
            }
            other => other,
        }
    }

    /// Changes a range without changing the file's size. On some filesystems a signal interrupts the call, so it is
    /// retried.
    fn change_range(&self, change: FallocateFlags, offset: u64, len: u64) -> io::Result<()> {
        let flags = change | FallocateFlags::KEEP_SIZE;
        Ok(retry_on_intr(|| fallocate(&self.file, flags, offset, len))?)
    }

    /// Writes zeroes, for filesystems that cannot zero a range.
    fn write_out_zeroes(&self, offset: u64, len: u64) -> io::Result<()> {
        let block = self.direct().map_or(1, |direct| u64::from(direct.offset));
        let zeroes = AlignedBuffer::new(ZERO_CHUNK.min(len as usize));
        let (mut at, end) = (offset, offset + len);
        while at < end {
            let head = at % block;
            let part = if head == 0 && end - at >= block {
                let part = (end - at).min(ZERO_CHUNK as u64);
                let part = part - part % block;
                self.file
                    .write_all_at(&zeroes.bytes()[..part as usize], at)?;
                part
            } else {
                let part = (block - head).min(end - at);
                let mut kept = AlignedBuffer::new(block as usize);
                self.file.read_exact_at(kept.bytes_mut(), at - head)?;
                kept.bytes_mut()[head as usize..(head + part) as usize].fill(0);
                self.file.write_all_at(kept.bytes(), at - head)?;
                part
            };
            at += part;
        }
        Ok(())
    }

    /// Makes all completed writes durable (`fdatasync`).
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

impl AsFd for Disk {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for Disk {
    /// Releases the lock, which would otherwise last as long as any duplicate of the descriptor. Requests in flight
    /// hold a reference to the disk, so no write can follow.
    fn drop(&mut self) {
        if *self.is_locked.get_mut()
            && let Err(error) = self.release()
        {
            tracing::warn!(%error, "cannot unlock a disk; it stays locked until this process exits");
        }
    }
}

/// Whether an image was partitioned in blocks of [`LARGE_BLOCK`]: on a physical disk with such blocks, or by a guest
/// whose disk had them.
fn has_large_blocks(file: &File) -> bool {
    let mut start = AlignedBuffer::new(2 * LARGE_BLOCK);
    let table_at = |start: &AlignedBuffer, block: usize| start.bytes()[block..].starts_with(GPT);
    file.read_exact_at(start.bytes_mut(), 0).is_ok()
        && table_at(&start, LARGE_BLOCK)
        && !table_at(&start, SECTOR_BYTES as usize)
}

/// Returns whether the path is a block device, and refuses everything but files and block devices.
fn check_kind(path: &Path, kind: fs::FileType) -> Result<bool, DiskError> {
    let found = if kind.is_file() || kind.is_block_device() {
        return Ok(kind.is_block_device());
    } else if kind.is_dir() {
        "a directory"
    } else if kind.is_char_device() {
        "a character device"
    } else if kind.is_fifo() {
        "a FIFO"
    } else {
        "a socket"
    };
    Err(DiskError::Kind {
        path: path.into(),
        found,
    })
}

/// Opens the file of the disk of `config` with the access that the guest needs. Other kinds of files are opened only
/// for inspection, since opening a FIFO would block.
pub(super) fn open_file(config: &BlockConfig) -> io::Result<File> {
    let kind = fs::metadata(&config.path)?.file_type();
    let flags = match config.cache {
        _ if !kind.is_file() && !kind.is_block_device() => libc::O_PATH,
        CacheMode::Direct => libc::O_DIRECT,
        CacheMode::Host => 0,
    };
    OpenOptions::new()
        .read(true)
        .write(!config.read_only)
        // Not O_NONBLOCK: io_uring would then return EAGAIN where a filesystem has to block.
        .custom_flags(flags | libc::O_CLOEXEC)
        .open(&config.path)
}

fn opening(config: &BlockConfig, source: io::Error) -> DiskError {
    let path = config.path.clone();
    match source.kind() {
        io::ErrorKind::NotFound => DiskError::Missing { path },
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            let access = match config.read_only {
                true => "reading",
                false => "writing",
            };
            DiskError::Permission { path, access }
        }
        io::ErrorKind::IsADirectory => DiskError::Kind {
            path,
            found: "a directory",
        },
        _ if source.raw_os_error() == Some(libc::EINVAL) && config.cache == CacheMode::Direct => {
            DiskError::Direct { path }
        }
        _ => DiskError::Io {
            operation: "open",
            path,
            source,
        },
    }
}

/// Zeroed host memory at a multiple of 4096, as direct I/O needs it.
pub(super) struct AlignedBuffer {
    storage: Vec<u8>,
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    const ALIGNMENT: usize = 4096;

    /// A buffer of `len` zero bytes.
    pub(super) fn new(len: usize) -> Self {
        let storage = vec![0; len + Self::ALIGNMENT];
        let start = storage.as_ptr().align_offset(Self::ALIGNMENT);
        Self {
            storage,
            start,
            len,
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.storage[self.start..self.start + self.len]
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.storage[self.start..self.start + self.len]
    }
}

#[cfg(test)]
mod tests;
