//! A node's disk: ext4 or XFS on a loop device, which can lose power, fill up, stall and fail.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use godwit_proto::cluster::Pool;
use rustix::fs::{FallocateFlags, IFlags, fallocate, ioctl_getflags, ioctl_setflags};
use rustix::mount::{UnmountFlags, unmount};

use crate::kernel::LoopMount;
use crate::tools::{run, tool};

/// The image is sparse, so the size costs nothing. It leaves space above the reserve that a node keeps free.
const SIZE_BYTES: u64 = 16 << 30;
const BLOCK_BYTES: u64 = 4096;
const FILLER: &str = "filler";
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Format {
    Ext4,
    Xfs,
}

/// The file system of a node's data directory.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    dir: PathBuf,
    format: Format,
    powered: bool,
    stalled: bool,
    full: bool,
    failed: bool,
    unwritable: BTreeSet<PathBuf>,
    /// A separate disk under the node's pool. It shares the faults of this one, and can also fail alone.
    pool: Option<Box<Self>>,
}

impl Disk {
    /// Creates the file system and mounts it at `dir`. The caller is in a private mount namespace.
    pub(crate) fn create(image: PathBuf, dir: &Path, format: Format) -> io::Result<Self> {
        File::create_new(&image)?.set_len(SIZE_BYTES)?;
        let (mkfs, layout) = match format {
            Format::Ext4 => (
                "mkfs.ext4",
                "-q -F -b 4096 -m 0 -N 8192 -J size=16 -O ^resize_inode,sparse_super2 \
                 -E lazy_itable_init=1,lazy_journal_init=1,nodiscard",
            ),
            Format::Xfs => ("mkfs.xfs", "-q -K -m reflink=1"),
        };
        run(tool(mkfs).args(layout.split(' ')).arg(&image))?;
        fs::create_dir_all(dir)?;
        let disk = Self {
            image,
            dir: dir.into(),
            format,
            powered: true,
            stalled: false,
            full: false,
            failed: false,
            unwritable: BTreeSet::new(),
            pool: None,
        };
        disk.mount()?;
        LoopMount::open(dir)?;
        Ok(disk)
    }

    /// Mounts a second file system at the directory of the node's own pool.
    pub(crate) fn add_pool(&mut self, image: PathBuf) -> io::Result<()> {
        let pool = Self::create(image, &self.dir.join(Pool::IN_DATA_DIR), self.format)?;
        self.pool = Some(Box::new(pool));
        // The mount point must survive a power cut.
        File::open(&self.dir)?.sync_all()
    }

    /// The disk under the node's pool, if that is a separate one.
    pub fn pool(&mut self) -> Option<&mut Self> {
        self.pool.as_deref_mut()
    }

    fn working_pool(&mut self) -> Option<&mut Self> {
        self.pool().filter(|pool| !pool.failed)
    }

    /// Whether the file system is mounted.
    #[must_use]
    pub fn is_powered(&self) -> bool {
        self.powered
    }

    /// Whether [`Self::fail`] is in effect.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    /// Discards everything that was not synced, and fails all I/O with `EIO` until the next power cut.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn fail(&mut self) -> io::Result<()> {
        if self.powered && !self.failed {
            self.set_stalled(false)?;
            self.pool().map_or(Ok(()), Self::fail)?;
            // The file system in a pool file has a separate cache, which would still serve reads and accept writes.
            let pools = fs::read_dir(self.dir.join(Pool::FILES_DIR));
            for entry in pools.into_iter().flatten().flatten() {
                if let Ok(pool) = LoopMount::open(&entry.path()) {
                    pool.shut_down()?;
                }
            }
            LoopMount::open(&self.dir)?.shut_down()?;
            self.failed = true;
        }
        Ok(())
    }

    /// Fails writes to these files, even through open descriptors, and allows writes to all others. The paths are relative to
    /// the file system's root. Does nothing without power. XFS still allows writes through open descriptors.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn set_unwritable(&mut self, files: BTreeSet<PathBuf>) -> io::Result<()> {
        let has_failed_pool = self.pool().is_some_and(|pool| pool.failed);
        if !self.powered || has_failed_pool || files == self.unwritable {
            return Ok(());
        }
        self.set_stalled(false)?;
        // An immutable file on the host's file system would prevent the lab's removal.
        LoopMount::open(&self.dir)?;
        for path in files.symmetric_difference(&self.unwritable) {
            let file = match File::open(self.dir.join(path)) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                file => file?,
            };
            let mut flags = ioctl_getflags(&file)?;
            flags.set(IFlags::IMMUTABLE, files.contains(path));
            ioctl_setflags(&file, flags)?;
            // A power cut must not restore the old flag.
            file.sync_all()?;
        }
        self.unwritable = files;
        Ok(())
    }

    /// Discards everything that was not synced, and unmounts the file system.
    pub(crate) fn cut_power(&mut self) -> io::Result<()> {
        if self.powered {
            self.fail()?;
            unmount(&self.dir, UnmountFlags::DETACH)?;
            (self.powered, self.failed) = (false, false);
            // It was unmounted too.
            if let Some(pool) = self.pool() {
                (pool.powered, pool.failed) = (false, false);
            }
        }
        Ok(())
    }

    /// Mounts the file system again, which replays its journal as a reboot does.
    ///
    /// # Errors
    /// The file system cannot be mounted.
    pub fn restore_power(&mut self) -> io::Result<()> {
        let deadline = Instant::now() + REMOUNT_TIMEOUT;
        while !self.powered {
            // While any process still holds the old mount, the kernel returns the file system that was shut down.
            let mounted = self.mount().and_then(|()| {
                let works = File::open(&self.dir).and_then(|root| root.sync_all());
                if works.is_err() {
                    unmount(&self.dir, UnmountFlags::DETACH)?;
                }
                works
            });
            match mounted {
                Ok(()) => self.powered = true,
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => thread::sleep(Duration::from_millis(100)),
            }
        }
        self.full = self.dir.join(FILLER).exists();
        self.working_pool().map_or(Ok(()), Self::restore_power)
    }

    /// Blocks all writes, or lets them continue. Does nothing without power.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn set_stalled(&mut self, stalled: bool) -> io::Result<()> {
        self.set_stalls(stalled, stalled)
    }

    /// As [`Self::set_stalled`], with a separate value for [`Self::pool`].
    ///
    /// # Errors
    /// The kernel's error.
    pub fn set_stalls(&mut self, stalled: bool, is_pool_stalled: bool) -> io::Result<()> {
        if let Some(pool) = self.working_pool() {
            pool.set_stalled(is_pool_stalled)?;
        }
        if self.powered && stalled != self.stalled {
            LoopMount::open(&self.dir)?.set_frozen(stalled)?;
            self.stalled = stalled;
        }
        Ok(())
    }

    /// Takes all free space, or returns it. Does nothing without power.
    ///
    /// # Errors
    /// The filler file cannot be created or removed.
    pub fn set_full(&mut self, full: bool) -> io::Result<()> {
        if let Some(pool) = self.working_pool() {
            pool.set_full(full)?;
        }
        if !self.powered || full == self.full {
            return Ok(());
        }
        self.set_stalled(false)?;
        // Never fill the host's file system.
        LoopMount::open(&self.dir)?;
        let path = self.dir.join(FILLER);
        self.full = full;
        if !full {
            fs::remove_file(path)?;
            // Freed blocks become usable with the next journal commit.
            return File::open(&self.dir)?.sync_all();
        }
        let filler = File::create(path)?;
        let (mut offset, mut length) = (0, SIZE_BYTES);
        while length >= BLOCK_BYTES {
            match fallocate(&filler, FallocateFlags::empty(), offset, length) {
                Ok(()) => offset += length,
                Err(rustix::io::Errno::NOSPC) => length /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn mount(&self) -> io::Result<()> {
        let (kind, options) = match self.format {
            // What has reached the image survives a simulated power cut, so a sync need not wait for the host's disk too.
            Format::Ext4 => ("ext4", "loop,noatime,noinit_itable,nobarrier"),
            // XFS has no such option.
            Format::Xfs => ("xfs", "loop,noatime"),
        };
        let options = ["-n", "-t", kind, "-o", options];
        run(tool("mount").args(options).arg(&self.image).arg(&self.dir))
    }
}
