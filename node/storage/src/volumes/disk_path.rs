//! Locates the file that a VM process opens for a disk.

use std::fs::File;
use std::path::{Path, PathBuf};

use godwit_image::disk_format::Format;
use godwit_proto::cluster::MachineDisk;
use godwit_proto::codes::{CodedError, ErrorCode};

use crate::Storage;
use crate::allowed_paths::PathError;
use crate::directory::Directory;
use crate::pools::is_marked;

/// Which copy of a local volume a VM process uses. A shared volume has only one file.
#[derive(Clone, Copy, Debug)]
pub enum LocalCopy<'a> {
    /// The volume itself.
    Current,
    /// A new file in this directory, for the samples of a migration forecast. The caller deletes the directory.
    Scratch(&'a Path),
}

impl Storage {
    /// The path of a disk's file. The volume must have been prepared with [`Storage::prepare_boot`], or
    /// as a replica: only a scratch file is created here.
    ///
    /// # Errors
    /// The pool is unavailable, or the file is missing, unwritable or not a regular file.
    pub fn disk_path(
        &self,
        disk: &MachineDisk,
        copy: LocalCopy<'_>,
    ) -> Result<PathBuf, CodedError> {
        match copy {
            LocalCopy::Scratch(dir) if !disk.shared => create_scratch_file(disk, dir),
            _ => self.existing_file(disk, &disk.volume.to_string()),
        }
    }

    /// Whether a disk's file is on a memory-backed file system (tmpfs or ramfs; see linux/magic.h).
    #[must_use]
    pub fn is_in_memory(path: &Path) -> bool {
        const MAGICS: [i64; 2] = [0x0102_1994, 0x8584_58f6];
        rustix::fs::statfs(path).is_ok_and(|found| MAGICS.contains(&found.f_type))
    }

    /// The path of the file `name` in a disk's pool, if it is a regular file.
    fn existing_file(&self, disk: &MachineDisk, name: &str) -> Result<PathBuf, CodedError> {
        let pool = self.open_pool_of(disk)?;
        let path = pool.path().join(name);
        let file = pool.open_existing(name).map_err(|error| {
            let text = format!("cannot open {} (disk {}): {error}", path.display(), disk.id);
            CodedError::new(ErrorCode::Disk, text).with_fix(
                "check that the pool is mounted, and that the file exists and is writable",
            )
        })?;
        if let Ok(Some(format)) = Format::of(&file)
            && !format.may_be_on_a_disk()
        {
            let (volume, name) = (disk.volume, format.name);
            tracing::warn!(%volume, "the volume is in {name} format, but VMs require raw disks");
        }
        Ok(path)
    }

    /// Opens the directory of a disk's pool. A disk names the pool by path and not by id, so any marker is accepted.
    fn open_pool_of(&self, disk: &MachineDisk) -> Result<Directory, CodedError> {
        let unavailable = || {
            let text = format!("pool {} is not available on this node", disk.pool);
            CodedError::new(ErrorCode::Disk, text).with_fix("check that its file system is mounted")
        };
        let pool = self.allowed.open_pool(&disk.pool);
        let pool = pool.map_err(|error| match error {
            PathError::Absent { .. } => unavailable(),
            error => error.coded(ErrorCode::Disk),
        })?;
        // Without the marker, the pool's file system may not be mounted.
        if !is_marked(&pool) {
            return Err(unavailable());
        }
        Ok(pool)
    }
}

fn create_scratch_file(disk: &MachineDisk, dir: &Path) -> Result<PathBuf, CodedError> {
    let path = dir.join(disk.volume.to_string());
    let created = File::create(&path).and_then(|file| file.set_len(disk.size_bytes));
    created.map_err(|error| CodedError::from_error(ErrorCode::Disk, &error))?;
    Ok(path)
}
