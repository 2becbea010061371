//! Creates, checks, opens and deletes the files of this node's replicas.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use godwit_control_plane::volumes::{
    Evidence, ReplicaAction, Verdict, check_copied_replica, check_replica, judge, retained_name,
};
use godwit_proto::cluster::{Object, Pool, ReplicaId, ReplicaProblem, Volume, VolumeReplica};
use godwit_proto::id::VolumeId;
use godwit_proto::replica_file::{
    DIGEST_STATE_OFFSET, DataGeneration, MARKS_OFFSET, MAX_VOLUME_BYTES, ReplicaHeader,
    SECTOR_BYTES, SUFFIX, file_id,
};

use super::clones::seal_for_job;
use super::saved_blocks::{retire_metadata, set_aside_saved_blocks};
use super::{SeededFile, pool_files};
use crate::directory::Directory;
use crate::{StateReader, Storage, digests, metadata_reserve};

/// A check follows each extension, and the volume may have grown again by then.
const MAX_CHECKS: usize = 4;

pub(crate) fn metadata_name(volume: VolumeId) -> String {
    format!("{volume}{SUFFIX}")
}

impl Storage {
    /// Checks the files of a replica, creates those of a new one, and extends one that has grown. Returns what it has done
    /// besides that extension.
    ///
    /// # Errors
    /// The files cannot be used.
    pub fn check_replica(
        &self,
        pool: &Pool,
        volume: &Volume,
        replica: &VolumeReplica,
    ) -> Result<ReplicaAction, ReplicaProblem> {
        self.check_seeded_replica(pool, volume, replica, None)
    }

    /// As [`Storage::check_replica`]. If that creates the files, `seeded` becomes the data file.
    ///
    /// # Errors
    /// The files cannot be used.
    pub fn check_seeded_replica(
        &self,
        pool: &Pool,
        volume: &Volume,
        replica: &VolumeReplica,
        seeded: Option<&SeededFile>,
    ) -> Result<ReplicaAction, ReplicaProblem> {
        let pool = self.require_pool(pool).map_err(|error| ReplicaProblem {
            reason: error.message,
            is_lost: false,
        })?;
        // The usual case must not wait for the deletion of a large file.
        if self.inspect(&pool, volume, replica) == Ok(ReplicaAction::Use) {
            return Ok(ReplicaAction::Use);
        }
        let _changing = self.lock_local_volumes();
        let action = self.check_replica_in(&pool, volume, replica, seeded)?;
        // Only here, because this caller also restarts a server that has the originals open.
        if action == ReplicaAction::Rebind {
            rebind(&pool, volume.id).map_err(|error| inaccessible(&pool, volume, &error))?;
        }
        Ok(action)
    }

    /// Opens the files of a replica: its data twice, and its metadata.
    ///
    /// # Errors
    /// The files are not valid, or cannot be opened.
    pub fn open_replica(
        &self,
        pool: &Pool,
        volume: &Volume,
        replica: &VolumeReplica,
    ) -> io::Result<[File; 3]> {
        let pool = self.require_pool(pool).map_err(io::Error::other)?;
        let data = || pool.open_existing(&volume.id.to_string());
        let files = [
            data()?,
            data()?,
            pool.open_existing(&metadata_name(volume.id))?,
        ];
        for file in &files {
            // With `O_NONBLOCK`, io_uring would fail instead of waiting for the disk.
            rustix::fs::fcntl_setfl(file, rustix::fs::OFlags::empty())?;
        }
        match self.inspect(&pool, volume, replica) {
            Ok(ReplicaAction::Use) => Ok(files),
            _ => Err(io::Error::other("the replica's files have changed")),
        }
    }

    /// Deletes the files of a replica that the log has removed, or of an earlier one (REP-09). A data file that the metadata does
    /// not name is kept, and a stale or disputed one is retained.
    ///
    /// # Errors
    /// The pool is unavailable, or a file cannot be deleted.
    pub fn erase_replica(
        &self,
        pool: &Pool,
        volume: &Volume,
        replica: &VolumeReplica,
    ) -> io::Result<()> {
        let pool = self.require_pool(pool).map_err(io::Error::other)?;
        let _changing = self.lock_local_volumes();
        let Some(header) = read_header(&pool, volume.id)? else {
            return Ok(());
        };
        let (name, retained) = (volume.id.to_string(), retained_name(volume.id, replica.id));
        let data = pool_files::facts(&pool, &name)?;
        let is_named = data.is_some_and(|data| data.inode == header.inode);
        match judge(Evidence::Removed(volume, replica, header)) {
            Verdict::Keep => return Ok(()),
            Verdict::Erase(permit) if is_named => {
                pool_files::apply(&pool, &[permit.remove(&name)])?;
            }
            Verdict::Erase(_) => {}
            // After a recovery of the cluster, a replica's ID may have been used before.
            Verdict::SetAside if is_named && pool.stat(&retained)?.is_none() => {
                pool.rename_no_replace(&name, &retained)?;
                let data = pool.open_existing(&retained)?;
                let table = digests::read(&pool, &retained, volume.id, &data, false);
                digests::write(&pool, &retained, &data, &table);
            }
            Verdict::SetAside => set_aside(&pool, volume.id, replica.id)?,
        }
        pool.sync()?;
        retire_metadata(&pool, volume.id, volume.public_id())?;
        if volume.erasing {
            super::saved_blocks::erase(&pool, volume.public_id())?;
        }
        pool.sync()
    }

    /// Whether a volume of a released version has no copies from migrations left here, so that it can get replicas.
    pub fn is_settled(&self, cluster: &impl StateReader, id: VolumeId) -> bool {
        let Ok((volume, pool)) = self.find_volume(cluster, id) else {
            return false;
        };
        let _changing = self.lock_local_volumes();
        self.reconciled(cluster, &volume, &pool)
            .is_ok_and(|files| files.transit.is_empty())
    }

    /// The caller holds the lock.
    pub(super) fn check_replica_in(
        &self,
        pool: &Directory,
        volume: &Volume,
        replica: &VolumeReplica,
        seeded: Option<&SeededFile>,
    ) -> Result<ReplicaAction, ReplicaProblem> {
        let action = self.inspect(pool, volume, replica)?;
        let done = match action {
            ReplicaAction::Use
            | ReplicaAction::Wait
            | ReplicaAction::Extend
            | ReplicaAction::Rebind => Ok(()),
            ReplicaAction::Adopt => self
                .write_files(pool, volume, replica.id)
                .and_then(|()| seal_for_job(pool, volume, replica))
                .and_then(|()| digests::import(pool, volume.id)),
            ReplicaAction::Create if let Some(clone) = self.clones.take(volume) => {
                set_aside(pool, volume.id, replica.id)
                    .and_then(|()| self.link_files(pool, volume, replica.id, &clone))
                    .and_then(|()| seal_for_job(pool, volume, replica))
            }
            ReplicaAction::Create => {
                set_aside(pool, volume.id, replica.id).and_then(|()| match seeded {
                    Some(SeededFile(data)) => self.link_files(pool, volume, replica.id, data),
                    None => self.write_files(pool, volume, replica.id),
                })
            }
        };
        done.map(|()| action)
            .map_err(|error| inaccessible(pool, volume, &error))
    }

    /// Creates or extends the data file, and writes metadata that marks all of it.
    fn write_files(&self, pool: &Directory, volume: &Volume, replica: ReplicaId) -> io::Result<()> {
        let data = pool.open_or_create(&volume.id.to_string())?;
        if data.metadata()?.len() < volume.size_bytes {
            data.set_len(volume.size_bytes)?;
            data.sync_all()?;
            pool.sync()?;
        }
        self.write_metadata(pool, volume, replica, &data)
    }

    /// The metadata comes first. A crash would otherwise leave data of unknown origin, which is never deleted.
    fn link_files(
        &self,
        pool: &Directory,
        volume: &Volume,
        replica: ReplicaId,
        data: &File,
    ) -> io::Result<()> {
        let _released = crate::EmergencySpace::release_if_full(pool.path());
        // The volume may have grown while its seed was cloned.
        data.set_len(volume.size_bytes)?;
        data.sync_all()?;
        self.write_metadata(pool, volume, replica, data)?;
        pool.link_unnamed(data, &volume.id.to_string())
    }

    fn write_metadata(
        &self,
        pool: &Directory,
        volume: &Volume,
        replica: ReplicaId,
        data: &File,
    ) -> io::Result<()> {
        let header = ReplicaHeader {
            node: self.node,
            replica,
            size_bytes: volume.size_bytes.min(MAX_VOLUME_BYTES),
            inode: data.metadata()?.ino(),
            term: volume.mirrored().map_or(0, |found| found.writer.term),
            seal: 0,
            generation: DataGeneration::default(),
            file_id: 0,
        };
        set_aside_saved_blocks(pool, volume.id, volume.public_id())?;
        metadata_reserve::write(
            pool,
            &metadata_name(volume.id),
            &header.encode_file(&vec![0xff; header.marks_bytes()]),
        )
    }

    /// Decides what the files of a replica need, after extending its data file if the volume has grown.
    pub(super) fn inspect(
        &self,
        pool: &Directory,
        volume: &Volume,
        replica: &VolumeReplica,
    ) -> Result<ReplicaAction, ReplicaProblem> {
        let Some(replication) = volume.mirrored() else {
            return Ok(ReplicaAction::Wait);
        };
        let (name, failed) = (volume.id.to_string(), |error| {
            inaccessible(pool, volume, &error)
        });
        let path = pool.path().join(&name);
        for _ in 0..MAX_CHECKS {
            // The reverse of the order in which they grow, so that the data is neither shorter nor longer than expected.
            let header = read_header(pool, volume.id).map_err(failed)?;
            let data = pool_files::facts(pool, &name).map_err(failed)?;
            let known = Volume {
                size_bytes: volume.size_bytes.max(self.extensions.size(volume.id)),
                ..volume.clone()
            };
            let logged = (&known, replication, replica);
            let path = path.to_string_lossy();
            let action = match data.zip(header) {
                Some((data, header))
                    if data.inode != header.inode
                        && is_copy(pool, volume.id, &header).map_err(failed)? =>
                {
                    check_copied_replica(logged, &path, data, header)?
                }
                _ => check_replica(logged, &path, data, header)?,
            };
            match action {
                ReplicaAction::Extend => self
                    .extensions
                    .extend_replica(pool, &known)
                    .map_err(failed)?,
                action => return Ok(action),
            }
        }
        Err(failed(io::Error::other("it does not keep its new length")))
    }
}

/// `None` if the file is missing or damaged.
pub(super) fn read_header(pool: &Directory, volume: VolumeId) -> io::Result<Option<ReplicaHeader>> {
    // A read is not atomic with the write of the process that uses the file.
    for _ in 0..3 {
        let start = pool.read_start(&metadata_name(volume), ReplicaHeader::BYTES as u64)?;
        let Some((bytes, length)) = start else {
            break;
        };
        match ReplicaHeader::decode(&bytes) {
            // A replica that grows gets its marks before its size.
            Some(header) if length >= MARKS_OFFSET + header.marks_bytes() as u64 => {
                return Ok(Some(header));
            }
            _ => std::thread::sleep(Duration::from_millis(10)),
        }
    }
    Ok(None)
}

/// Whether the metadata file is a copy of the one that Godwit wrote.
pub(super) fn is_copy(
    pool: &Directory,
    volume: VolumeId,
    header: &ReplicaHeader,
) -> io::Result<bool> {
    let file = pool.open_existing(&metadata_name(volume))?.metadata()?;
    Ok(match (header.file_id, file.created()) {
        // Format version 3 has no ID. A copy that preserves times was modified before it was created.
        (0, Ok(created)) => file.modified()? < created,
        (0, Err(_)) => file.mtime() + 1 < file.ctime(),
        (id, _) => id != file_id(&file),
    })
}

fn rebind(pool: &Directory, volume: VolumeId) -> io::Result<()> {
    let (data, metadata) = (
        pool.open_existing(&volume.to_string())?,
        pool.open_existing(&metadata_name(volume))?,
    );
    // The program that made the copy may have left it in the page cache.
    data.sync_all()?;
    let header = ReplicaHeader {
        inode: data.metadata()?.ino(),
        file_id: file_id(&metadata.metadata()?),
        ..read_header(pool, volume)?.ok_or(io::ErrorKind::NotFound)?
    };
    // The two files may have been copied at different times, so no digest is valid (REP-23).
    metadata.write_all_at(&[0; SECTOR_BYTES], DIGEST_STATE_OFFSET)?;
    metadata.sync_data()?;
    metadata.write_all_at(&header.encode(), 0)?;
    metadata.sync_all()?;
    pool.sync()
}

/// Keeps a file of unknown origin for the operator. One without data, as an interrupted creation leaves it, is removed.
fn set_aside(pool: &Directory, volume: VolumeId, replica: ReplicaId) -> io::Result<()> {
    let name = volume.to_string();
    if pool.stat(&name)?.is_none() {
        return Ok(());
    }
    if pool_files::is_locked(pool, volume) {
        return Err(io::Error::other("it exists and is in use"));
    }
    let first = rustix::fs::seek(pool.open_existing(&name)?, rustix::fs::SeekFrom::Data(0));
    let has_data = first != Err(rustix::io::Errno::NXIO);
    match judge(Evidence::Unknown { has_data }) {
        Verdict::Erase(permit) => pool_files::apply(pool, &[permit.remove(&name)]),
        Verdict::Keep | Verdict::SetAside => {
            let mut number = replica;
            while pool.stat(&format!("{name}.stale.{number}"))?.is_some() {
                number += 1;
            }
            pool.rename_no_replace(&name, &format!("{name}.stale.{number}"))
        }
    }
}

fn inaccessible(pool: &Directory, volume: &Volume, error: &io::Error) -> ReplicaProblem {
    let reason = format!(
        "cannot access {}/{}: {error}; check the pool's disk, and its free space and inodes",
        pool.path().display(),
        volume.id
    );
    ReplicaProblem {
        reason,
        is_lost: false,
    }
}
