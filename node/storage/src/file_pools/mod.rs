//! File-backed pools: an XFS in `pool-files/ID.xfs`, mounted on `pool-files/ID` (`docs/spec/pools.md`).

mod allocate;
#[cfg(test)]
mod crash_tests;
mod superblock;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use godwit_proto::cluster::Pool;
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::PoolId;
use godwit_system::loop_device::LoopDevice;
use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, MountFlags, UnmountFlags, fsopen, mount, unmount};

use crate::Storage;
use crate::directory::Directory;
use crate::pools::MARKER;
use crate::volumes::image_of_base;

const SUFFIX: &str = ".xfs";
const KEPT_SUFFIX: &str = ".kept";
const CHECK_DISK: &str = "check the disk of the node's data directory, and the kernel log";
const NEEDS_LOOP: &str =
    "load the kernel module `loop`, and give the daemon the host's /dev and /sys";

/// The file of a pool on this node, which may not exist. Only one thread may use pool files at a time.
#[derive(Debug)]
pub struct PoolFile {
    directory: PathBuf,
    file: PathBuf,
    mount_point: PathBuf,
    volumes: PathBuf,
}

impl Storage {
    /// The file of a file-backed pool.
    pub fn pool_file(&self, pool: PoolId) -> PoolFile {
        let directory = self.data_dir().join(Pool::FILES_DIR);
        PoolFile {
            file: directory.join(format!("{pool}{SUFFIX}")),
            mount_point: directory.join(pool.to_string()),
            volumes: self.data_dir().join(Pool::path_in_file(pool)),
            directory,
        }
    }

    /// The pools that have a file or a mount point on this node. Deletes what an interrupted creation has left.
    pub fn scan_pool_files(&self) -> BTreeSet<PoolId> {
        for (path, _) in self.pool_files_ending(allocate::PARTIAL_SUFFIX) {
            if let Err(error) = fs::remove_file(&path) {
                self.allowed
                    .warn_once(format!("cannot delete {}: {error}", path.display()));
            }
        }
        self.pool_files_ending(SUFFIX)
            .chain(self.pool_files_ending(""))
            .map(|(_, pool)| pool)
            .collect()
    }

    /// The files that were kept when their pools were deleted, each with an explanation.
    pub(crate) fn kept_pool_files(&self) -> impl Iterator<Item = (PathBuf, String)> {
        let reason = "a deleted pool that may still have files; inspect it with `mount -o loop`";
        self.pool_files_ending(KEPT_SUFFIX)
            .map(move |(path, _)| (path, reason.into()))
    }

    fn pool_files_ending(&self, suffix: &'static str) -> impl Iterator<Item = (PathBuf, PoolId)> {
        let entries = fs::read_dir(self.data_dir().join(Pool::FILES_DIR));
        entries
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(move |entry| {
                let pool = entry
                    .file_name()
                    .to_str()?
                    .strip_suffix(suffix)?
                    .parse()
                    .ok()?;
                Some((entry.path(), pool))
            })
    }
}

impl PoolFile {
    /// False only if the file is known to be missing.
    #[must_use]
    pub fn exists(&self) -> bool {
        !fs::symlink_metadata(&self.file)
            .is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Creates the file, which must be missing (POOL-01). `has_volumes` is whether the log has data in it.
    ///
    /// # Errors
    /// The file should exist, or root, loop devices, `mkfs.xfs` or space is lacking.
    pub fn create(&self, size_bytes: u64, has_volumes: bool) -> Result<(), CodedError> {
        if self.mounted_device()?.is_some() {
            let text = format!(
                "{} was deleted or moved while mounted; its data will be lost at the next reboot",
                self.file.display()
            );
            return Err(CodedError::new(ErrorCode::Disk, text).with_fix(
                "rename it back, or move this node's volumes and replicas out of the pool and then unmount it",
            ));
        }
        if has_volumes {
            let text = format!(
                "{} is missing, but the pool is in use on this node",
                self.file.display()
            );
            return Err(CodedError::new(ErrorCode::Disk, text).with_fix(
                "mount its disk or restore the file; if it is lost, discard this node's replicas in the pool and delete its \
                 other volumes there",
            ));
        }
        check_host()?;
        create_dir(&self.directory)?;
        let directory = self.open_directory()?;
        create_dir(&self.mount_point)?;
        self.check_mountable()?;
        allocate::create(&directory, &self.mount_point, size_bytes)
    }

    /// A file that this host cannot mount would take its space even after the pool's deletion (POOL-05).
    fn check_mountable(&self) -> Result<(), CodedError> {
        if let Err(error @ (Errno::PERM | Errno::NODEV)) =
            fsopen("xfs", FsOpenFlags::FSOPEN_CLOEXEC)
        {
            return Err(self.cannot_mount(error));
        }
        let empty = tempfile::tempfile_in(&self.directory).map_err(failed(
            "create a file in",
            &self.directory,
            CHECK_DISK,
        ))?;
        LoopDevice::attach(&empty)
            .and_then(|device| device.disable_discards())
            .map_err(failed("set up a loop device for", &self.file, NEEDS_LOOP))
    }

    fn cannot_mount(&self, error: Errno) -> CodedError {
        let fix = match error {
            Errno::PERM | Errno::ACCESS => {
                "give the daemon CAP_SYS_ADMIN on the host, and allow it to mount file systems"
            }
            Errno::NODEV => "load the kernel module `xfs`",
            _ => {
                "read the kernel log; repair a damaged file with `xfs_repair -f` while the daemon is stopped"
            }
        };
        failed("mount", &self.file, fix)(error)
    }

    /// Mounts the file unless it is mounted (POOL-02).
    ///
    /// # Errors
    /// The file or its file system cannot be used. Neither is replaced, and only an interrupted growth is repaired.
    pub fn mount(&self) -> Result<LoopDevice, CodedError> {
        check_host()?;
        let file = self.open()?;
        let attaching = |error| failed("attach", &self.file, NEEDS_LOOP)(error);
        let found = file
            .metadata()
            .and_then(|file| LoopDevice::find(&file))
            .map_err(attaching)?;
        let device = match found {
            // All mounts of one device share one file system, also with the VMs of a daemon in another mount namespace.
            Some(device) => device,
            None => {
                // A device that this process cannot see still holds the lock.
                let fix = "stop the process or detach the loop device that uses it";
                file.try_lock().map_err(failed("lock", &self.file, fix))?;
                // The previous daemon may have died before the name was durable, and a partial file would be deleted.
                self.open_directory()?.sync().map_err(failed(
                    "sync",
                    &self.directory,
                    CHECK_DISK,
                ))?;
                LoopDevice::attach(&file).map_err(attaching)?
            }
        };
        device
            .disable_discards()
            .map_err(failed("disable discards on", &self.file, NEEDS_LOOP))?;
        create_dir(&self.mount_point)?;
        match self.mounted_device()? {
            Some(mounted) if mounted == device.number().map_err(attaching)? => {}
            Some(_) => {
                let text = format!(
                    "another file system is mounted on {}",
                    self.mount_point.display()
                );
                return Err(CodedError::new(ErrorCode::Disk, text).with_fix("unmount it"));
            }
            None => {
                let flags = MountFlags::NOATIME
                    | MountFlags::NODEV
                    | MountFlags::NOEXEC
                    | MountFlags::NOSUID;
                let attempt = || mount(device.path(), &self.mount_point, "xfs", flags, c"");
                let mut mounted = attempt();
                if mounted == Err(Errno::UCLEAN)
                    && superblock::complete_growth(&file, &device.path())
                        .map_err(failed("recover", &self.file, CHECK_DISK))?
                {
                    tracing::info!(file = %self.file.display(), "completed the interrupted growth of a pool");
                    mounted = attempt();
                }
                mounted.map_err(|error| self.cannot_mount(error))?;
                crash_point();
            }
        }
        create_dir(&self.volumes)?;
        Ok(device)
    }

    /// Mounts the file, allocates all of it, and grows it to at least `size_bytes` (POOL-04). Returns its size.
    ///
    /// # Errors
    /// As [`PoolFile::mount`], or there is no space. The pool stays usable then.
    pub fn grow(&self, size_bytes: u64) -> Result<u64, CodedError> {
        let device = self.mount()?;
        let size = allocate::extend(&self.open_directory()?, &self.open()?, size_bytes)?;
        // Also if the file had that size: the previous daemon may have died in between.
        File::open(&self.mount_point)
            .and_then(|root| {
                device.grow_xfs(
                    &root,
                    size / allocate::XFS_BLOCK_BYTES,
                    allocate::INODE_PERCENT,
                )
            })
            .map_err(failed("grow the file system in", &self.file, CHECK_DISK))?;
        Ok(size)
    }

    /// Unmounts the file of a deleted pool. Deletes it if it is known to be empty, and otherwise renames it (POOL-05).
    ///
    /// # Errors
    /// A process still uses the pool, or the directory cannot be changed.
    pub fn release(&self) -> Result<(), CodedError> {
        let is_image =
            |entry: &fs::DirEntry| image_of_base(&entry.file_name().to_string_lossy()).is_some();
        let has_only = |directory: &Path, path: &Path| {
            fs::read_dir(directory).is_ok_and(|mut entries| {
                entries
                    .all(|entry| entry.is_ok_and(|entry| entry.path() == path || is_image(&entry)))
            })
        };
        // A file system that has shut down is readable only after a new mount.
        if self.has_shut_down() {
            self.unmount()?;
        }
        let is_empty = self.mount().is_ok()
            && has_only(&self.mount_point, &self.volumes)
            && has_only(&self.volumes, &self.volumes.join(MARKER));
        if self.mounted_device()?.is_some() {
            self.unmount()?;
        }
        let directory = self.open_directory()?;
        let name = name_with(&self.mount_point, SUFFIX);
        let released = match is_empty {
            _ if !self.exists() => Ok(()),
            true => directory.remove(&name),
            false => directory.rename_no_replace(&name, &name_with(&self.mount_point, KEPT_SUFFIX)),
        };
        released.map_err(failed("remove", &self.file, CHECK_DISK))?;
        crash_point();
        if let Err(error) = fs::remove_dir(&self.mount_point)
            && error.kind() != io::ErrorKind::NotFound
        {
            let fix = "unmount it on the host, which frees the pool's space, and move any files out of it";
            return Err(failed("remove", &self.mount_point, fix)(error));
        }
        // This fails unless the directory is empty.
        let _ = fs::remove_dir(&self.directory);
        Ok(())
    }

    fn unmount(&self) -> Result<(), CodedError> {
        let fix = "stop the processes that use it";
        unmount(&self.mount_point, UnmountFlags::NOFOLLOW).map_err(failed(
            "unmount",
            &self.mount_point,
            fix,
        ))?;
        crash_point();
        Ok(())
    }

    /// XFS then fails even `stat`.
    fn has_shut_down(&self) -> bool {
        rustix::fs::lstat(&self.mount_point).err() == Some(Errno::IO)
    }

    fn open_directory(&self) -> Result<Directory, CodedError> {
        Directory::open(&self.directory).map_err(failed(
            "open",
            &self.directory,
            "make it a directory or a mount point, not a symlink",
        ))
    }

    fn open(&self) -> Result<File, CodedError> {
        let file = File::options().read(true).write(true).open(&self.file);
        file.map_err(failed("open", &self.file, CHECK_DISK))
    }

    fn mounted_device(&self) -> Result<Option<u64>, CodedError> {
        // It is not mounted again automatically, because more writes could add to the damage.
        if self.has_shut_down() {
            let text = format!(
                "the file system on {} has shut down after an I/O error or corruption",
                self.mount_point.display()
            );
            return Err(CodedError::new(ErrorCode::Disk, text).with_fix(
                "fix the cause that the kernel log shows, stop the pool's VMs on this node, and unmount it; the daemon mounts it again",
            ));
        }
        let device = |path| fs::symlink_metadata(path).map(|found| found.dev());
        match device(&self.mount_point).and_then(|inner| Ok((inner, device(&self.directory)?))) {
            Ok((inner, outer)) => Ok((inner != outer).then_some(inner)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("access", &self.mount_point, CHECK_DISK)(error)),
        }
    }
}

/// Follows each change on the disk. Tests interrupt the work here.
fn crash_point() {
    #[cfg(test)]
    crash_tests::crash_if_due();
}

fn check_host() -> Result<(), CodedError> {
    if !rustix::process::geteuid().is_root() {
        return Err(
            CodedError::new(ErrorCode::Disk, "mounting a file-backed pool requires root")
                .with_fix("run the daemon as root, or create a pool with --path on XFS or Btrfs"),
        );
    }
    LoopDevice::check_available().map_err(|error| {
        CodedError::new(
            ErrorCode::Disk,
            format!("loop devices are not available: {error}"),
        )
        .with_fix(NEEDS_LOOP)
    })
}

/// The name of a file beside the mount point.
fn name_with(mount_point: &Path, suffix: &str) -> String {
    format!(
        "{}{suffix}",
        mount_point.file_name().unwrap_or_default().display()
    )
}

/// Creates a directory durably, unless it exists.
fn create_dir(path: &Path) -> Result<(), CodedError> {
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created
            .inspect(|()| crash_point())
            .and_then(|()| File::open(path.join(".."))?.sync_all())
            .map_err(failed("create", path, CHECK_DISK)),
    }
}

fn failed<E: std::fmt::Display>(
    action: &str,
    path: &Path,
    fix: &str,
) -> impl FnOnce(E) -> CodedError {
    move |error| {
        CodedError::new(
            ErrorCode::Disk,
            format!("cannot {action} {}: {error}", path.display()),
        )
        .with_fix(fix)
    }
}

#[cfg(test)]
mod tests {
    use godwit_proto::cluster::PoolKind;

    use super::*;
    use crate::test_node;

    const POOL: PoolId = PoolId::from_bytes([1; 16]);

    #[test]
    fn an_unmounted_pool_file_is_unavailable_and_a_missing_one_is_not_replaced() {
        let (_dir, _, layout) = test_node::layout();
        let storage = test_node::open(&layout, b"ca");
        let file = storage.pool_file(POOL);
        fs::create_dir_all(&file.mount_point).unwrap();
        let pool = test_node::pool(Path::new(&Pool::path_in_file(POOL)), PoolKind::Local);
        assert!(storage.probe_pool(&pool, &[], |_| true).is_none());
        assert_eq!(fs::read_dir(&file.mount_point).unwrap().count(), 0);
        assert!(
            file.create(1 << 30, true)
                .unwrap_err()
                .message
                .contains("is missing")
        );
        assert!(!Pool::is_path_in_file(&format!(
            "{}/../../../identity",
            pool.path
        )));
    }

    #[test]
    fn a_pool_file_that_cannot_be_mounted_is_kept_unchanged() {
        let (_dir, _, layout) = test_node::layout();
        let storage = test_node::open(&layout, b"ca");
        let file = storage.pool_file(POOL);
        fs::create_dir(&file.directory).unwrap();
        fs::write(&file.file, [7; 8192]).unwrap();
        let partial = file
            .directory
            .join(format!("{POOL}{}", allocate::PARTIAL_SUFFIX));
        fs::write(&partial, "").unwrap();
        assert_eq!(storage.scan_pool_files(), BTreeSet::from([POOL]));
        assert!(!partial.exists());
        file.grow(1 << 30).unwrap_err();
        file.release().unwrap();
        let (kept, _) = storage.kept_pool_files().next().unwrap();
        assert_eq!(fs::read(kept).unwrap(), [7; 8192]);
    }
}
