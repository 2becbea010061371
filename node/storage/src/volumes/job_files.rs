//! Locates and creates the files that jobs read and write.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use godwit_control_plane::volumes as rules;
use godwit_digests::Table;
use godwit_proto::cluster::{Pool, PoolKind, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Revision, VolumeId};
use godwit_rbd::Attachment;
use rustix::fs::{Advice, Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::unusable;
use crate::directory::Directory;
use crate::{EmergencySpace, Storage, digests};

/// The file of a volume, for another process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeFile {
    /// Its path. Only that of an RBD volume is a symlink.
    pub path: PathBuf,
    /// Whether it presents an RBD image.
    pub is_rbd: bool,
    /// Whether other nodes write to it.
    pub is_shared: bool,
    /// Whether it may be missing or too short, because the volume has never been used.
    pub is_blank: bool,
    /// The size that the cluster state has.
    pub size_bytes: u64,
    /// `None` unless it is in a local pool, and the cluster has feature level 5.
    pub digests: Option<DigestUse>,
}

/// What a job must know to use the digests of a volume.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DigestUse {
    /// The volume.
    pub volume: VolumeId,
    /// Whether it has no other complete replica.
    pub is_single: bool,
    /// Whether it is marked as damaged, so that a copy continues past damage (DIG-05).
    pub is_damaged: bool,
}

impl VolumeFile {
    /// The digests that `file`, which is this one, has now.
    #[must_use]
    pub fn read_digests(&self, file: &File) -> Table {
        let found = self.pool().map(
            |(
                pool,
                DigestUse {
                    volume, is_single, ..
                },
            )| { digests::read(&pool, &volume.to_string(), volume, file, is_single) },
        );
        found.unwrap_or_default()
    }

    /// Gives a new volume its digests, once its `file` is durable.
    pub fn write_digests(&self, file: &File, table: &Table) {
        if let Some((pool, DigestUse { volume, .. })) = self.pool() {
            digests::write(&pool, &volume.to_string(), file, table);
        }
    }

    fn pool(&self) -> Option<(Directory, DigestUse)> {
        let found = self.digests?;
        Some((Directory::open(self.path.parent()?).ok()?, found))
    }

    /// Opens the file for reading, and perhaps for writing.
    ///
    /// # Errors
    /// It is missing, or is not a regular file.
    pub fn open(&self, is_writable: bool) -> io::Result<File> {
        let access = if is_writable {
            OFlags::RDWR
        } else {
            OFlags::RDONLY
        };
        // Other users may be able to write to a pool's directory.
        let flags = access
            | OFlags::CLOEXEC
            | OFlags::NONBLOCK
            | if self.is_rbd {
                OFlags::empty()
            } else {
                OFlags::NOFOLLOW
            };
        let failed = |error: io::Error| {
            io::Error::new(error.kind(), format!("{}: {error}", self.path.display()))
        };
        let file = File::from(
            rustix::fs::open(&self.path, flags, Mode::empty())
                .map_err(|error| failed(error.into()))?,
        );
        if !file.metadata()?.is_file() {
            return Err(failed(io::Error::other("not a regular file")));
        }
        if self.is_shared {
            // This host's page cache does not see what another host has written.
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        Ok(file)
    }

    /// Checks that a copy of the file would not take more space than the quota has counted for `volume`.
    ///
    /// # Errors
    /// The file is larger than the volume. Other problems are left to its reader.
    pub fn check_length(&self, volume: &Volume) -> Result<(), CodedError> {
        let found = self.open(false).and_then(|file| file.metadata());
        let (Ok(found), Some(dir), false) = (found, self.path.parent(), self.is_rbd) else {
            return Ok(());
        };
        rules::check_length(volume, found.len(), 0)
            .map_err(|error| error.coded(volume, &dir.to_string_lossy()))
    }
}

/// What a job does with a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobAccess {
    /// A VM process has it open, and serves the reads.
    Captured,
    /// It reads the file.
    Read,
    /// It writes the file of a new volume. The revision is the fencing token of an RBD image.
    Create(Revision),
    /// As [`Self::Create`], for an RBD clone. If that is missing, no blank image takes its place.
    Amend(Revision),
}

impl Storage {
    /// The file of `volume` in `pool`. An RBD image is attached in `dir`, until the attachment is dropped and the file closed.
    ///
    /// # Errors
    /// The pool is unavailable, the file cannot be created, or the replica to read fails its check.
    pub fn volume_file(
        &self,
        pool: &Pool,
        volume: &Volume,
        access: JobAccess,
        dir: &Path,
    ) -> Result<(VolumeFile, Option<Attachment>), CodedError> {
        let (name, is_rbd) = (volume.id.to_string(), pool.kind == PoolKind::Rbd);
        let is_blank = volume.content.is_some_and(|content| content.is_blank);
        let (path, attachment) = match access {
            JobAccess::Captured if is_rbd => (dir.join(name), None),
            // Its image may not exist yet.
            JobAccess::Read if is_rbd && is_blank && !self.has_rbd_image(pool, volume.id)? => {
                (dir.join(name), None)
            }
            _ if is_rbd => {
                let path = dir.join(name);
                let attachment = self.attach_for_job(pool, volume, access, &path)?;
                (path, Some(attachment))
            }
            _ => {
                let directory = self.require_pool(pool)?;
                if let JobAccess::Create(_) = access {
                    // A rollback could otherwise create the data, and then not the metadata that its VM needs to start.
                    if directory.lacks_inodes() {
                        let text = format!("pool {} has no free inodes", pool.meta.name);
                        return Err(CodedError::new(ErrorCode::Disk, text)
                            .with_fix("delete files on its file system; see `df -i`"));
                    }
                    let _released = EmergencySpace::release_if_full(directory.path());
                    directory
                        .open_or_create(&name)
                        .and_then(|_| directory.sync())
                        .map_err(|error| unusable(volume, &directory, &error))?;
                }
                // The volume may have grown since this node last checked its replica. The reader rejects a file that stays short.
                let mut replicas = volume
                    .mirrored()
                    .into_iter()
                    .flat_map(|found| &found.replicas);
                if let Some(own) = replicas.find(|one| (one.node, one.pool) == (self.node, pool.id))
                    && let Err(problem) = self.inspect(&directory, volume, own)
                    && access == JobAccess::Read
                {
                    let text = format!(
                        "the replica of volume {} cannot be trusted: {}",
                        volume.meta.name, problem.reason
                    );
                    return Err(CodedError::new(ErrorCode::Disk, text)
                        .with_fix("try again once `godwit volume show` lists a working primary"));
                }
                (directory.path().join(name), None)
            }
        };
        Ok((
            VolumeFile {
                path,
                is_rbd,
                is_shared: pool.kind != PoolKind::Local,
                is_blank,
                size_bytes: volume.size_bytes,
                digests: (pool.kind == PoolKind::Local).then(|| DigestUse {
                    volume: volume.id,
                    is_single: self.is_only_complete(volume),
                    is_damaged: volume.damage().is_some(),
                }),
            },
            attachment,
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::replicas::metadata_name;
    use super::*;
    use crate::test_node;

    #[test]
    fn a_job_reads_no_replica_that_fails_its_check() {
        let (_dir, storage, pool, directory) = test_node::with_pool();
        let path = directory.parent().unwrap();
        for (number, fault) in (1..).zip(["none", "older", "replaced", "truncated", "no metadata"])
        {
            let id = VolumeId::from_bytes([number; 16]);
            let mut volume = test_node::replicated_volume(id, 512);
            let own = volume.replication.as_ref().unwrap().replicas[0].clone();
            let file = directory.join(id.to_string());
            fs::write(&file, [7; 512]).unwrap();
            storage.check_replica(&pool, &volume, &own).unwrap();
            let own = &mut volume.replication.as_mut().unwrap().replicas[0];
            own.is_created = true;
            match fault {
                "older" => own.term += 9,
                "replaced" => {
                    fs::rename(&file, path.join("original")).unwrap();
                    fs::write(&file, [8; 512]).unwrap();
                }
                "truncated" => fs::write(&file, [7]).unwrap(),
                "no metadata" => fs::remove_file(directory.join(metadata_name(id))).unwrap(),
                _ => {}
            }
            let read = storage.volume_file(&pool, &volume, JobAccess::Read, path);
            assert_eq!(read.is_ok(), fault == "none", "{fault}");
        }
    }
}
