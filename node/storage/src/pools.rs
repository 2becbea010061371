//! Finds the directories of the cluster's pools.
//!
//! While a file system is not mounted, its mount point is an empty directory. VMs would get blank disks there, and would
//! not see the leases that others hold. So a pool's directory contains a marker file, and a directory without one is not
//! used as a pool.
//!
//! The path of a pool comes from an API client. So each node checks that the path is allowed, and accepts only a short
//! regular file as a marker.

use std::path::PathBuf;
use std::{fs, io};

use godwit_proto::cluster::{Pool, PoolKind};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, PoolId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::allowed_paths::PathError;
use crate::directory::Directory;
use crate::{Layout, Storage};

/// The file that marks a pool.
pub(crate) const MARKER: &str = godwit_image::POOL_MARKER;
/// The size limit of a marker, in bytes.
const MAX_MARKER_BYTES: u64 = 4096;

/// The content of a marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    /// The SHA-256 of the cluster's CA certificate, in hexadecimal.
    cluster: String,
    /// The id of the pool.
    pool: String,
}

/// Why a directory cannot become a pool.
#[derive(Debug, thiserror::Error)]
enum MarkError {
    #[error(transparent)]
    Path(#[from] PathError),
    #[error("{directory} already belongs to {owner}")]
    Taken { directory: String, owner: String },
    #[error("cannot mark {directory} as a pool: {error}")]
    Unusable { directory: String, error: io::Error },
}

impl MarkError {
    fn coded(&self) -> CodedError {
        let (code, fix) = match self {
            Self::Path(cause @ PathError::Absent { .. }) => {
                let error = cause.coded(ErrorCode::RequestInvalid);
                return error.with_fix(
                    "mount its file system, or send the request to a node where it is mounted",
                );
            }
            Self::Path(cause) => return cause.coded(ErrorCode::RequestInvalid),
            Self::Taken { directory, .. } => (
                ErrorCode::AlreadyExists,
                format!(
                    "choose another directory, or remove {directory}/{MARKER} if that pool is no longer in use"
                ),
            ),
            Self::Unusable { .. } => (
                ErrorCode::Disk,
                "check that the directory is writable and has free space".into(),
            ),
        };
        CodedError::from_error(code, self).with_fix(fix)
    }
}

/// Reads the marker of a directory. An unreadable marker is an error, because the directory may belong to another pool.
fn read_marker(directory: &Directory) -> io::Result<Option<Marker>> {
    match directory.read(MARKER, MAX_MARKER_BYTES)? {
        Some(text) => Ok(Some(serde_json::from_slice(&text)?)),
        None => Ok(None),
    }
}

/// Whether a directory is marked as a pool.
pub(crate) fn is_marked(directory: &Directory) -> bool {
    matches!(read_marker(directory), Ok(Some(_)))
}

impl Storage {
    /// Marks `directory` as `pool`. Without `pool`, only checks that this is possible. `exists` reports
    /// whether the cluster has a pool with an id.
    ///
    /// # Errors
    /// The directory is not allowed, missing or unwritable, or belongs to another pool.
    pub fn mark_pool(
        &self,
        directory: &str,
        pool: Option<PoolId>,
        exists: impl Fn(PoolId) -> bool,
    ) -> Result<(), CodedError> {
        let found = self.open_unclaimed(directory, |id| Some(id) != pool && exists(id));
        let found = found.map_err(|error| error.coded())?;
        let Some(pool) = pool else {
            return Ok(());
        };
        write_marker(&found, &self.marker(pool)).map_err(|error| {
            let directory = directory.into();
            MarkError::Unusable { directory, error }.coded()
        })
    }

    /// Tests whether the files of a pool can share blocks (POOL-06). `None` if no file can be created there now.
    pub fn probe_block_sharing(&self, pool: &Pool) -> Option<bool> {
        let directory = self.open_pool(pool)?;
        let file = || tempfile::tempfile_in(directory.path()).ok();
        Some(rustix::fs::ioctl_ficlone(file()?, file()?).is_ok())
    }

    /// The path of a VM's disk lease in the shared pool at `pool_path`.
    ///
    /// # Errors
    /// The pool is not allowed or is missing, or something else is in place of its lease directory.
    pub fn lease_path(&self, pool_path: &str, guest: GuestId) -> Result<PathBuf, CodedError> {
        let pool = self.allowed.open_pool(pool_path);
        let pool = pool.map_err(|error| error.coded(ErrorCode::Disk))?;
        let leases = pool.path().join("leases");
        // The VM process creates the file, and would follow a symlink.
        if fs::symlink_metadata(&leases).is_ok_and(|found| !found.is_dir()) {
            let text = format!("{} is not a directory", leases.display());
            let error = CodedError::new(ErrorCode::Disk, text);
            return Err(error.with_fix("remove it; disk leases require a directory at that path"));
        }
        Ok(leases.join(data_encoding::HEXLOWER.encode(guest.as_bytes())))
    }

    /// Unmarks the default pool of a node that has left its cluster, and removes the directory if it is then empty.
    /// The files that users kept when they deleted volumes remain.
    ///
    /// # Errors
    /// The marker or the empty directory cannot be removed.
    pub fn release_default_pool(layout: &Layout) -> io::Result<()> {
        let directory = &layout.default_pool;
        match fs::remove_file(directory.join(MARKER)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        // They name the old node ID, and would keep the host from holding these volumes after it joins again.
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let volume = name
                .to_str()
                .and_then(|name| name.strip_suffix(godwit_proto::replica_file::SUFFIX));
            if let Some(id) = volume.and_then(|id| id.parse().ok()) {
                crate::volumes::retire_metadata(&Directory::open(directory)?, id, id)?;
            }
        }
        match fs::remove_dir(directory) {
            Err(error)
                if !matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty
                ) =>
            {
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Opens the directory of `pool`, if this node has it. The directory of a local pool is marked when it is first seen.
    /// `volumes` are this node's in the pool, and `exists` reports whether the cluster has a pool with an ID.
    pub(crate) fn open_or_mark_pool(
        &self,
        pool: &Pool,
        volumes: &[VolumeId],
        exists: impl Fn(PoolId) -> bool,
    ) -> Option<Directory> {
        let opened = self.open_pool(pool);
        if opened.is_some() || pool.kind != PoolKind::Local {
            return opened;
        }
        let directory = match self.open_unclaimed(&pool.path, |id| id != pool.id && exists(id)) {
            Ok(directory) => directory,
            Err(MarkError::Path(_)) => return None,
            Err(error) => {
                self.warn_unusable(pool, &error.coded());
                return None;
            }
        };
        // Released versions let a second pool take the marker. Without the volumes, the file system is not mounted.
        let is_there =
            |volume: &VolumeId| matches!(directory.stat(&volume.to_string()), Ok(Some(_)));
        let is_mounted =
            volumes.is_empty() || is_marked(&directory) && volumes.iter().any(is_there);
        (is_mounted && write_marker(&directory, &self.marker(pool.id)).is_ok()).then_some(directory)
    }

    /// Opens the directory of `pool`, if this node has it and it is marked.
    pub(crate) fn open_pool(&self, pool: &Pool) -> Option<Directory> {
        match self.allowed.open_pool(&pool.path) {
            Ok(directory) => {
                (read_marker(&directory).ok()?? == self.marker(pool.id)).then_some(directory)
            }
            Err(PathError::Absent { .. }) => None,
            Err(error) => {
                self.warn_unusable(pool, &error.coded(ErrorCode::Disk));
                None
            }
        }
    }

    fn warn_unusable(&self, pool: &Pool, error: &CodedError) {
        let name = &pool.meta.name;
        self.allowed
            .warn_once(format!("pool {name} cannot be used on this node: {error}"));
    }

    /// As [`Storage::open_pool`], with the reason why this node does not have the directory.
    pub(crate) fn require_pool(&self, pool: &Pool) -> Result<Directory, CodedError> {
        self.open_pool(pool).ok_or_else(|| {
            let (path, cause) = match self.allowed.open_pool(&pool.path) {
                Ok(found) => (
                    found.path().display().to_string(),
                    match read_marker(&found) {
                        Err(error) if error.raw_os_error().is_some() => {
                            format!("cannot be read: {error}")
                        }
                        _ => format!("does not contain this pool's {MARKER} file"),
                    },
                ),
                Err(PathError::Absent { path }) => (path, "does not exist".into()),
                Err(error) => return error.coded(ErrorCode::Disk),
            };
            let name = &pool.meta.name;
            let text =
                format!("pool {name} is not available on this node: directory {path} {cause}");
            CodedError::new(ErrorCode::Disk, text).with_fix("check that its file system is mounted")
        })
    }

    /// Opens the directory at `path`, if it can become a pool. `is_pool` reports whether an id is another pool's.
    fn open_unclaimed(
        &self,
        path: &str,
        is_pool: impl Fn(PoolId) -> bool,
    ) -> Result<Directory, MarkError> {
        let directory = self.allowed.open_pool(path)?;
        let taken = |owner: String| MarkError::Taken {
            directory: path.into(),
            owner,
        };
        match read_marker(&directory) {
            Ok(None) => Ok(directory),
            Ok(Some(marker)) if marker.cluster != self.cluster => {
                Err(taken("a pool in another cluster".into()))
            }
            Ok(Some(marker)) => match marker.pool.parse() {
                Ok(pool) if is_pool(pool) => Err(taken(format!("pool {pool}"))),
                // The marked pool was deleted, or was never created.
                _ => Ok(directory),
            },
            Err(error) => Err(MarkError::Unusable {
                directory: path.into(),
                error,
            }),
        }
    }

    fn marker(&self, pool: PoolId) -> Marker {
        Marker {
            cluster: self.cluster.clone(),
            pool: pool.to_string(),
        }
    }
}

fn write_marker(directory: &Directory, marker: &Marker) -> io::Result<()> {
    directory.replace(MARKER, &serde_json::to_vec(marker)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::test_node::{self, pool};

    const VOLUME: VolumeId = VolumeId::from_bytes([5; 16]);

    /// A directory for a pool, and the storage of nodes in two clusters.
    fn setup() -> (tempfile::TempDir, PathBuf, Storage, Storage) {
        let (dir, path, layout) = test_node::layout();
        fs::create_dir(path.join("pool")).unwrap();
        let ours = test_node::open(&layout, b"ours");
        let theirs = test_node::open(&layout, b"theirs");
        (dir, path.join("pool"), ours, theirs)
    }

    #[test]
    fn a_shared_pool_requires_its_marker_and_is_never_marked_automatically() {
        let (_dir, path, ours, theirs) = setup();
        let pool = pool(&path, PoolKind::Shared);
        assert!(
            ours.open_or_mark_pool(&pool, &[], |_| true).is_none(),
            "it may not be mounted"
        );
        let directory = Directory::open(&path).unwrap();
        assert!(!is_marked(&directory));
        ours.mark_pool(&pool.path, Some(pool.id), |_| true).unwrap();
        assert!(ours.open_pool(&pool).is_some() && is_marked(&directory));
        assert!(theirs.open_or_mark_pool(&pool, &[], |_| true).is_none());
    }

    #[test]
    fn a_local_pool_is_marked_when_it_is_new_and_not_when_its_volumes_are_missing() {
        let (_dir, path, ours, theirs) = setup();
        let pool = pool(&path, PoolKind::Local);
        assert!(ours.open_or_mark_pool(&pool, &[VOLUME], |_| true).is_none());
        assert!(ours.open_or_mark_pool(&pool, &[], |_| true).is_some());
        assert!(ours.open_or_mark_pool(&pool, &[VOLUME], |_| true).is_some());
        assert!(
            theirs.open_or_mark_pool(&pool, &[], |_| true).is_none(),
            "it belongs to another cluster"
        );
        let absent = Pool {
            path: path.join("absent").to_str().unwrap().into(),
            ..pool
        };
        assert!(ours.open_or_mark_pool(&absent, &[], |_| true).is_none());
    }

    #[test]
    fn a_second_pool_never_takes_a_directory_and_a_deleted_one_gives_it_back() {
        let (_dir, path, ours, _) = setup();
        let first = pool(&path, PoolKind::Local);
        assert!(ours.open_or_mark_pool(&first, &[], |_| true).is_some());
        let link = path.with_file_name("link");
        symlink(&path, &link).unwrap();
        let second = Pool {
            id: PoolId::from_bytes([99; 16]),
            ..pool(&link, PoolKind::Local)
        };
        assert!(ours.open_or_mark_pool(&second, &[], |_| true).is_none());
        assert!(ours.open_pool(&first).is_some());

        // As a released version left it.
        assert!(ours.open_or_mark_pool(&second, &[], |_| false).is_some());
        let reclaim = || ours.open_or_mark_pool(&first, &[VOLUME], |id| id == first.id);
        assert!(reclaim().is_none(), "its file system may not be mounted");
        fs::write(path.join(VOLUME.to_string()), "data").unwrap();
        assert!(reclaim().is_some());
    }

    #[test]
    fn only_an_unclaimed_directory_becomes_a_pool() {
        let (_dir, directory, ours, theirs) = setup();
        let path = directory.to_str().unwrap();
        let code = |storage: &Storage, path: &str, exists: bool| {
            let checked = storage.mark_pool(path, None, |_| exists);
            checked.err().map(|error| error.code())
        };
        assert_eq!(code(&ours, path, true), None);
        let absent = format!("{path}/absent");
        assert_eq!(code(&ours, &absent, true), Some(ErrorCode::RequestInvalid));
        let pool = Some(PoolId::from_bytes([1; 16]));
        ours.mark_pool(path, pool, |_| true).unwrap();
        assert_eq!(code(&ours, path, true), Some(ErrorCode::AlreadyExists));
        assert_eq!(code(&ours, path, false), None, "that pool was deleted");
        assert_eq!(code(&theirs, path, false), Some(ErrorCode::AlreadyExists));
        fs::write(directory.join(MARKER), "{").unwrap();
        assert_eq!(code(&ours, path, false), Some(ErrorCode::Disk));
        assert!(!is_marked(&Directory::open(&directory).unwrap()));
    }

    #[test]
    fn a_reserved_directory_is_not_a_pool_and_is_not_written() {
        let (_dir, directory, ours, _) = setup();
        let own = ours.data_dir().join("identity");
        fs::create_dir(&own).unwrap();
        symlink(&own, directory.join("link")).unwrap();
        for path in [own.clone(), directory.join("link")] {
            let pool = pool(&path, PoolKind::Local);
            let marked = ours.mark_pool(&pool.path, Some(pool.id), |_| false);
            let error = marked.unwrap_err();
            assert_eq!(error.code(), ErrorCode::RequestInvalid);
            assert!(error.to_string().contains("reserved for the node"));
            assert!(ours.open_or_mark_pool(&pool, &[], |_| true).is_none());
        }
        assert_eq!(fs::read_dir(own).unwrap().count(), 0);
    }

    #[test]
    fn a_marker_must_be_a_short_regular_file() {
        let (_dir, path, ours, _) = setup();
        let pool = pool(&path, PoolKind::Shared);
        let text = serde_json::to_string(&ours.marker(pool.id)).unwrap();
        let marker = path.join(MARKER);
        fs::write(&marker, text.clone() + &" ".repeat(5000)).unwrap();
        assert!(ours.open_pool(&pool).is_none(), "it is too long");
        fs::write(path.join("other"), text).unwrap();
        fs::remove_file(&marker).unwrap();
        symlink("other", &marker).unwrap();
        assert!(ours.open_pool(&pool).is_none(), "it is a symlink");
        fs::remove_file(&marker).unwrap();
        fs::rename(path.join("other"), &marker).unwrap();
        assert!(ours.open_pool(&pool).is_some());
    }

    #[test]
    fn disk_leases_are_in_a_directory_of_the_pool_and_not_behind_a_symlink() {
        let (dir, path, ours, _) = setup();
        let file = || ours.lease_path(path.to_str().unwrap(), GuestId::from_bytes([1; 16]));
        let leases = path.join("leases");
        assert!(file().unwrap().starts_with(&leases));
        symlink(dir.path(), &leases).unwrap();
        assert_eq!(file().unwrap_err().code(), ErrorCode::Disk);
    }
}
