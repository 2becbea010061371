//! Finds the directories of the cluster's pools.
//!
//! While a file system is not mounted, its path is an empty directory. Guests would get blank disks there, and would
//! not see the leases that others hold. So the directory of a pool contains a mark, and a directory without a mark is
//! not used as a pool.
//!
//! The path of a pool comes from a client of the API. So each node checks whether guests may use files from there, and
//! accepts only a short regular file as a mark.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_control_plane::raft::Replica;
use godwit_control_plane::state::State;
use godwit_proto::api::PoolRoom;
use godwit_proto::cluster::{Pool, PoolKind};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, PoolId};
use serde::{Deserialize, Serialize};

use crate::storage::allowed_paths::{GuestFiles, Refusal};
use crate::storage::directory::Directory;

/// The file that marks a pool.
pub(crate) const MARK: &str = "godwit-pool.json";
/// The size limit of a mark, in bytes.
const MAX_MARK: u64 = 4096;
/// The most unexplained files that a node reports.
const MAX_UNEXPLAINED: usize = 100;

/// The content of a mark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    /// SHA-256 of the certificate of the cluster's authority, in hexadecimal digits.
    cluster: String,
    /// The id of the pool.
    pool: String,
}

/// The reasons why a directory cannot become a pool.
#[derive(Debug, thiserror::Error)]
enum NoPool {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("{directory} already belongs to {owner}")]
    Taken { directory: String, owner: String },
    #[error("cannot mark {directory} as a pool: {error}")]
    Unusable { directory: String, error: io::Error },
}

impl NoPool {
    fn coded(&self) -> CodedError {
        let (code, fix) = match self {
            Self::Refused(refusal @ Refusal::Absent { .. }) => {
                let error = refusal.coded(ErrorCode::RequestInvalid);
                return error.with_fix(
                    "mount its file system, or send the request to a node where it is mounted",
                );
            }
            Self::Refused(refusal) => return refusal.coded(ErrorCode::RequestInvalid),
            Self::Taken { directory, .. } => (
                ErrorCode::AlreadyExists,
                format!(
                    "choose another directory, or remove {directory}/{MARK} if that pool is no longer in use"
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

/// Reads the mark of a directory. A mark that cannot be read is an error, because the directory may belong to another
/// pool.
fn mark_of(directory: &Directory) -> io::Result<Option<Mark>> {
    match directory.read(MARK, MAX_MARK)? {
        Some(text) => Ok(Some(serde_json::from_slice(&text)?)),
        None => Ok(None),
    }
}

/// Whether a directory is marked as a pool.
pub(crate) fn is_marked(directory: &Directory) -> bool {
    matches!(mark_of(directory), Ok(Some(_)))
}

/// Finds the pools of one cluster, in directories that guests may use.
#[derive(Clone, Copy, Debug)]
struct Looker<'a> {
    /// The certificate of the cluster's authority.
    authority: &'a [u8],
    files: &'a GuestFiles,
}

impl Looker<'_> {
    fn cluster(&self) -> String {
        let digest = ring::digest::digest(&ring::digest::SHA256, self.authority);
        data_encoding::HEXLOWER.encode(digest.as_ref())
    }

    fn mark(&self, pool: PoolId) -> Mark {
        Mark {
            cluster: self.cluster(),
            pool: pool.to_string(),
        }
    }

    /// Opens the directory of `pool`, if this node has it. The directory of a local pool is marked when it is first
    /// seen, but only if the node has no volume in the pool.
    fn reach(&self, pool: &Pool, has_volumes: bool) -> Option<Directory> {
        let directory = match self.files.pool(&pool.path) {
            Ok(directory) => directory,
            Err(Refusal::Absent { .. }) => return None,
            Err(refusal) => {
                let error = refusal.coded(ErrorCode::Disk);
                let name = &pool.meta.name;
                self.files
                    .tell_once(format!("pool {name} cannot be used on this node: {error}"));
                return None;
            }
        };
        let mark = self.mark(pool.id);
        let is_here = match mark_of(&directory) {
            Ok(Some(found)) if found == mark => true,
            Ok(found) if pool.kind == PoolKind::Local && !has_volumes => {
                // A directory with the mark of another cluster may be in use.
                found.is_none_or(|found| found.cluster == mark.cluster)
                    && write(&directory, &mark).is_ok()
            }
            _ => false,
        };
        is_here.then_some(directory)
    }

    /// Opens the directory at `path`, if it can become a shared pool. `is_pool` tells whether a pool with an id exists.
    fn look(&self, path: &str, is_pool: impl Fn(PoolId) -> bool) -> Result<Directory, NoPool> {
        let directory = self.files.pool(path)?;
        let taken = |owner: String| NoPool::Taken {
            directory: path.into(),
            owner,
        };
        match mark_of(&directory) {
            Ok(None) => Ok(directory),
            Ok(Some(mark)) if mark.cluster != self.cluster() => {
                Err(taken("a pool in another cluster".into()))
            }
            Ok(Some(mark)) => match mark.pool.parse() {
                Ok(pool) if is_pool(pool) => Err(taken(format!("pool {pool}"))),
                // The marked pool was deleted, or was never created.
                _ => Ok(directory),
            },
            Err(error) => Err(NoPool::Unusable {
                directory: path.into(),
                error,
            }),
        }
    }
}

fn write(directory: &Directory, mark: &Mark) -> io::Result<()> {
    directory.replace(MARK, &serde_json::to_vec(mark)?)
}

/// The pools that this node reaches.
pub(crate) struct Pools {
    me: NodeId,
    replica: Replica,
    /// The certificate of the cluster's authority.
    authority: Vec<u8>,
    files: Arc<GuestFiles>,
    /// How much room there was in the pools when they were looked at last.
    rooms: Mutex<Vec<PoolRoom>>,
    /// The files in local pools that the log does not explain, each as its path and a reason.
    unexplained: Mutex<Vec<String>>,
}

impl Pools {
    pub(crate) fn new(
        me: NodeId,
        replica: Replica,
        authority: Vec<u8>,
        files: Arc<GuestFiles>,
    ) -> Arc<Self> {
        Arc::new(Self {
            me,
            replica,
            authority,
            files,
            rooms: Mutex::default(),
            unexplained: Mutex::default(),
        })
    }

    /// The data directory of this node, in which the relative path of a pool begins.
    pub(crate) fn data_dir(&self) -> &Path {
        self.files.data_dir()
    }

    fn looker(&self) -> Looker<'_> {
        Looker {
            authority: &self.authority,
            files: &self.files,
        }
    }

    /// Opens the directory of a pool that has volumes, if this node has it.
    pub(crate) fn open(&self, pool: &Pool) -> Option<Directory> {
        self.looker().reach(pool, true)
    }

    /// As [`Pools::open`], with the reason why this node does not have the directory.
    pub(crate) fn open_or_explain(&self, pool: &Pool) -> Result<Directory, CodedError> {
        self.open(pool).ok_or_else(|| {
            let (path, cause) = match self.files.pool(&pool.path) {
                Ok(found) => (
                    found.path().display().to_string(),
                    format!("does not contain this pool's {MARK} file"),
                ),
                Err(Refusal::Absent { path }) => (path, "does not exist".into()),
                Err(refusal) => return refusal.coded(ErrorCode::Disk),
            };
            let name = &pool.meta.name;
            let text =
                format!("pool {name} is not available on this node: directory {path} {cause}");
            CodedError::new(ErrorCode::Disk, text).with_fix("check that its file system is mounted")
        })
    }

    /// The files in local pools that the log does not explain.
    pub(crate) fn unexplained(&self) -> Vec<String> {
        let files = self.unexplained.lock();
        files.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the list of unexplained files, and logs the new ones.
    pub(crate) fn set_unexplained(&self, mut files: Vec<String>) {
        files.truncate(MAX_UNEXPLAINED);
        let mut known = self
            .unexplained
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        for file in files.iter().filter(|file| !known.contains(file)) {
            tracing::warn!(
                file,
                "found an unexpected file in a pool; leaving it in place"
            );
        }
        *known = files;
    }

    /// Logs a warning that would otherwise repeat.
    pub(crate) fn warn_once(&self, text: String) {
        self.files.tell_once(text);
    }

    /// Looks for the pools whose directories are here, and notes how much room they have.
    pub(crate) fn look(&self) -> Vec<PoolId> {
        let pools = self.replica.with_state(|state: &State| {
            let own = state.volumes();
            let own = own.filter(|volume| volume.node == Some(self.me));
            let used: BTreeSet<_> = own.map(|volume| volume.pool).collect();
            let pools = state.pools();
            let pools = pools.map(|pool| (pool.clone(), used.contains(&pool.id)));
            pools.collect::<Vec<_>>()
        });
        let looker = self.looker();
        let reached = pools.iter().filter_map(|(pool, has_volumes)| {
            let directory = looker.reach(pool, *has_volumes)?;
            Some((pool.id, directory.room()))
        });
        let (reached, rooms): (Vec<PoolId>, Vec<_>) = reached.unzip();
        let known = reached.iter().zip(rooms);
        let known = known.filter_map(|(pool, room)| {
            let room = room.ok()?;
            Some(PoolRoom {
                pool: pool.to_string(),
                total_bytes: room.total,
                free_bytes: room.free,
                largest_file_bytes: room.largest_file,
            })
        });
        *self.known_rooms() = known.collect();
        reached
    }

    /// How much room there was in the pools at the last [look](Self::look).
    pub(crate) fn rooms(&self) -> Vec<PoolRoom> {
        self.known_rooms().clone()
    }

    fn known_rooms(&self) -> MutexGuard<'_, Vec<PoolRoom>> {
        self.rooms.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks whether guests may use `path`, by this node's rules. The file need not exist yet.
    pub(crate) fn allows(&self, path: &str) -> Result<(), CodedError> {
        let found = self.files.find(path);
        let found = found.map_err(|refusal| refusal.coded(ErrorCode::RequestInvalid));
        found.map(drop)
    }

    /// Marks a directory of this node as a shared pool. Without `pool`, only checks whether that is possible.
    pub(crate) fn mark(&self, directory: &str, pool: Option<PoolId>) -> Result<(), CodedError> {
        let others = |id: PoolId| {
            Some(id) != pool && self.replica.with_state(|state| state.pool(id).is_some())
        };
        let looker = self.looker();
        let found = looker.look(directory, others);
        let found = found.map_err(|error| error.coded())?;
        let Some(pool) = pool else {
            return Ok(());
        };
        write(&found, &looker.mark(pool)).map_err(|error| {
            let directory = directory.into();
            NoPool::Unusable { directory, error }.coded()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use godwit_proto::cluster::Meta;

    use super::*;
    use crate::config::DataDir;

    /// A directory for a pool, the data directory of a node, and the files that this node's guests may use.
    fn place() -> (tempfile::TempDir, tempfile::TempDir, GuestFiles) {
        let (dir, node) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let files = GuestFiles::new(None, &DataDir::open(node.path()).unwrap()).unwrap();
        (dir, node, files)
    }

    fn lookers(files: &GuestFiles) -> (Looker<'_>, Looker<'_>) {
        let of = |authority| Looker { authority, files };
        (of(b"ours"), of(b"theirs"))
    }

    fn open(directory: &Path) -> Directory {
        Directory::open(&directory.canonicalize().unwrap()).unwrap()
    }

    fn pool(directory: &Path, number: u8, kind: PoolKind) -> Pool {
        Pool {
            id: PoolId::from_bytes([number; 16]),
            meta: Meta::default(),
            kind,
            path: directory.to_str().unwrap().into(),
        }
    }

    #[test]
    fn a_shared_pool_is_where_its_mark_is_and_never_marks_itself() {
        let (dir, _node, files) = place();
        let (ours, theirs) = lookers(&files);
        let pool = pool(dir.path(), 1, PoolKind::Shared);
        assert!(ours.reach(&pool, false).is_none(), "it may not be mounted");
        let directory = open(dir.path());
        assert!(!is_marked(&directory));
        write(&directory, &ours.mark(pool.id)).unwrap();
        assert!(ours.reach(&pool, true).is_some() && is_marked(&directory));
        assert!(theirs.reach(&pool, false).is_none());
    }

    #[test]
    fn a_local_pool_is_marked_when_it_is_new_and_not_when_its_volumes_are_missing() {
        let (dir, _node, files) = place();
        let (ours, theirs) = lookers(&files);
        let pool = pool(dir.path(), 1, PoolKind::Local);
        assert!(ours.reach(&pool, true).is_none());
        assert!(ours.reach(&pool, false).is_some());
        assert!(ours.reach(&pool, true).is_some());
        assert!(theirs.reach(&pool, false).is_none(), "it is somebody's");
        let absent = Pool {
            path: dir.path().join("absent").to_str().unwrap().into(),
            ..pool
        };
        assert!(ours.reach(&absent, false).is_none());
    }

    #[test]
    fn a_directory_becomes_a_pool_only_where_it_is_nobody_s() {
        let (dir, _node, files) = place();
        let (ours, theirs) = lookers(&files);
        let path = dir.path().to_str().unwrap();
        let code = |looker: Looker<'_>, path: &str, is_pool: bool| {
            let looked = looker.look(path, |_| is_pool);
            looked.err().map(|error| error.coded().code())
        };
        assert_eq!(code(ours, path, true), None);
        let absent = format!("{path}/absent");
        assert_eq!(code(ours, &absent, true), Some(ErrorCode::RequestInvalid));
        let mark = ours.mark(PoolId::from_bytes([1; 16]));
        write(&open(dir.path()), &mark).unwrap();
        assert_eq!(code(ours, path, true), Some(ErrorCode::AlreadyExists));
        assert_eq!(code(ours, path, false), None, "that pool was deleted");
        assert_eq!(code(theirs, path, false), Some(ErrorCode::AlreadyExists));
        fs::write(dir.path().join(MARK), "{").unwrap();
        assert_eq!(code(ours, path, false), Some(ErrorCode::Disk));
        assert!(!is_marked(&open(dir.path())));
    }

    #[test]
    fn a_directory_that_guests_get_no_files_from_is_no_pool_and_nothing_is_written_there() {
        let (dir, node, files) = place();
        let (ours, _) = lookers(&files);
        let own = node.path().join("identity");
        fs::create_dir(&own).unwrap();
        symlink(&own, dir.path().join("link")).unwrap();
        for path in [own.clone(), dir.path().join("link")] {
            let refused = ours.look(path.to_str().unwrap(), |_| false).unwrap_err();
            assert_eq!(refused.coded().code(), ErrorCode::RequestInvalid);
            assert!(
                refused
                    .coded()
                    .to_string()
                    .contains("reserved for the node")
            );
            assert!(
                ours.reach(&pool(&path, 1, PoolKind::Local), false)
                    .is_none()
            );
        }
        assert_eq!(fs::read_dir(own).unwrap().count(), 0);
    }

    #[test]
    fn a_mark_that_is_a_link_or_long_is_none() {
        let (dir, _node, files) = place();
        let (ours, _) = lookers(&files);
        let pool = pool(dir.path(), 1, PoolKind::Shared);
        let text = serde_json::to_string(&ours.mark(pool.id)).unwrap();
        let mark = dir.path().join(MARK);
        fs::write(&mark, text.clone() + &" ".repeat(5000)).unwrap();
        assert!(ours.reach(&pool, true).is_none(), "it is long");
        fs::write(dir.path().join("other"), text).unwrap();
        fs::remove_file(&mark).unwrap();
        symlink("other", &mark).unwrap();
        assert!(ours.reach(&pool, true).is_none(), "it is a link");
        fs::remove_file(&mark).unwrap();
        fs::rename(dir.path().join("other"), &mark).unwrap();
        assert!(ours.reach(&pool, true).is_some());
    }
}
