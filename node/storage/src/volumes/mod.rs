//! The files of this node's volumes. [`godwit_control_plane::volumes`] has the rules for their names and copies.

mod clones;
mod create;
mod disk_path;
mod growth;
mod image_bases;
mod image_sample;
mod job_files;
mod pool_files;
mod reclaims;
mod reconcile;
mod replicas;
mod retained;
mod saved_blocks;
mod seeding;
mod sharing;

use std::io;
use std::sync::{MutexGuard, PoisonError};

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::{
    self as rules, Evidence, FileOp, Handover, Verdict, VolumeFiles, judge,
};
use godwit_proto::cluster::{Object, Pool, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{Epoch, VolumeId};

pub(crate) use self::clones::Clones;
pub use self::create::InitialContent;
pub(crate) use self::create::cloud_init_seed;
pub use self::disk_path::LocalCopy;
pub(crate) use self::growth::{Extensions, locked};
pub(crate) use self::image_bases::{base_name, image_of_base};
pub use self::job_files::{DigestUse, JobAccess, VolumeFile};
pub(crate) use self::reclaims::Reclaims;
pub(crate) use self::replicas::metadata_name;
pub(crate) use self::saved_blocks::{retire_metadata, volume_of_saved_blocks};
pub(crate) use self::seeding::ImageCopies;
pub use self::seeding::SeededFile;

use crate::directory::Directory;
use crate::{StateReader, Storage, digests};

impl Storage {
    /// Prepares a volume for a VM that boots here under `epoch`: adopts a copy that has arrived, or creates the file of
    /// a blank volume.
    ///
    /// # Errors
    /// The pool is unavailable, or the volume's data is missing, ambiguous or on another node.
    pub fn prepare_boot(
        &self,
        cluster: &impl StateReader,
        id: VolumeId,
        epoch: Epoch,
    ) -> Result<(), CodedError> {
        let (volume, pool) = self.find_volume(cluster, id)?;
        // A shared pool may hang, and must not block the local ones.
        let _changing = volume.node.map(|_| self.lock_local_volumes());
        let lock = self.extensions.lock_of(id);
        let _extending = volume.node.is_none().then(|| growth::locked(&lock));
        // A resize may have extended the file before the lock was free.
        let current = cluster.read_state(|state| state.volume(id).cloned());
        let volume = current
            .filter(|found| found.pool == volume.pool)
            .unwrap_or(volume);
        let files = match volume.node {
            Some(_) => self.reconciled(cluster, &volume, &pool),
            None => pool_files::of_shared(&pool, id),
        };
        let files = files.map_err(|error| unusable(&volume, &pool, &error))?;
        let forget_digest_file = || match volume.node {
            Some(_) => digests::remove(&pool, &id.to_string())
                .map_err(|error| unusable(&volume, &pool, &error)),
            None => Ok(()),
        };
        // The file of a replica is created and checked with its metadata.
        if let Some(primary) = volume
            .mirrored()
            .and_then(|found| found.primary())
            .filter(|primary| primary.node == self.node)
        {
            let checked = self
                .check_replica_in(&pool, &volume, primary, None)
                .map(drop);
            checked.map_err(|problem| {
                CodedError::new(
                    ErrorCode::Disk,
                    format!("cannot use volume {}: {}", volume.meta.name, problem.reason),
                )
            })?;
            forget_digest_file()?;
            // A replica's metadata and its extensions have only committed sizes.
            let header = replicas::read_header(&pool, id)
                .map_err(|error| unusable(&volume, &pool, &error))?;
            let recorded_bytes = header.map_or(0, |header| header.size_bytes);
            let committed_bytes = recorded_bytes.max(self.extensions.size(id));
            let found_bytes = files.main.map_or(0, |main| main.size_bytes);
            return rules::check_length(&volume, found_bytes, committed_bytes)
                .map_err(|error| error.coded(&volume, &pool.path().to_string_lossy()));
        }
        forget_digest_file()?;
        let ops = rules::before_boot(&volume, self.node, epoch, &files);
        change(&volume, &pool, ops)
    }

    /// Determines from the incoming copies of a VM's `volumes` whether the VM was handed over to this node.
    pub fn read_handover(&self, cluster: &impl StateReader, volumes: &[VolumeId]) -> Handover {
        let files = volumes.iter().map(|id| {
            let (_, pool) = self.find_volume(cluster, *id).ok()?;
            pool_files::of_local(&pool, self.node, *id).ok()
        });
        let handover = Handover::of(files);
        if handover == Handover::Unknown {
            self.allowed.warn_once(format!(
                "not restarting a VM that may have run on this node's copies of volumes {volumes:?}: the copies \
                 cannot be found; mount the pool, or, if they are lost, create an empty file \
                 VOLUME.arriving.MIGRATION.{} in the pool for each volume to restart the VM from the older copies on \
                 the source node",
                self.node
            ));
        }
        handover
    }

    /// Deletes the files of a volume that is being deleted, except the copies of unknown origin that were set aside.
    ///
    /// # Errors
    /// The pool is unavailable, or a file cannot be deleted.
    pub fn erase_volume(&self, cluster: &impl StateReader, id: VolumeId) -> Result<(), CodedError> {
        let verdict = cluster.read_state(|state| Some(judge(Evidence::Deleted(state.volume(id)?))));
        let Some(Verdict::Erase(permit)) = verdict else {
            return Err(CodedError::new(
                ErrorCode::WrongState,
                format!("volume {id} is not being deleted"),
            ));
        };
        if let Some((_, pool)) = crate::rbd::find_volume(cluster, id) {
            return self.remove_rbd_volume(&pool, id, permit);
        }
        let (volume, pool) = self.find_volume(cluster, id)?;
        let _changing = volume.node.map(|_| self.lock_local_volumes());
        let files = match volume.node {
            Some(_) => pool_files::of_local(&pool, self.node, id),
            None => pool_files::of_shared(&pool, id),
        };
        let files = files.map_err(|error| unusable(&volume, &pool, &error))?;
        saved_blocks::erase(&pool, volume.public_id())
            .and_then(|()| digests::remove(&pool, &id.to_string()))
            .map_err(|error| unusable(&volume, &pool, &error))?;
        let names = files.transit.iter().map(|(name, _)| name.to_string());
        let ops = names
            .chain([id.to_string(), replicas::metadata_name(id)])
            .map(|name| permit.remove(&name));
        change(&volume, &pool, Ok(ops.collect()))
    }

    /// Reconciles the files of a local volume, and returns those that are left. The caller holds the lock.
    fn reconciled(
        &self,
        cluster: &impl StateReader,
        volume: &Volume,
        pool: &Directory,
    ) -> io::Result<VolumeFiles> {
        let files = pool_files::of_local(pool, self.node, volume.id)?;
        let plan = |state: &State| rules::reconcile(state, self.node, volume.pool, &files);
        let ops = cluster.read_state(plan).ops;
        if ops.is_empty() {
            return Ok(files);
        }
        pool_files::apply(pool, &ops)?;
        pool_files::of_local(pool, self.node, volume.id)
    }

    /// A volume, and the directory of its pool.
    fn find_volume(
        &self,
        cluster: &impl StateReader,
        id: VolumeId,
    ) -> Result<(Volume, Directory), CodedError> {
        let found: Option<(Volume, Pool)> = cluster.read_state(|state| {
            let volume = state.volume(id)?;
            Some((volume.clone(), state.pool(volume.pool)?.clone()))
        });
        let (volume, pool) = found.ok_or_else(|| {
            CodedError::new(ErrorCode::NotFound, format!("volume {id} was deleted"))
        })?;
        let directory = self.require_pool(&pool)?;
        Ok((volume, directory))
    }

    fn lock_local_volumes(&self) -> MutexGuard<'_, ()> {
        self.local_volumes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

fn change(
    volume: &Volume,
    pool: &Directory,
    ops: Result<Vec<FileOp>, rules::VolumeError>,
) -> Result<(), CodedError> {
    let ops = ops.map_err(|error| error.coded(volume, &pool.path().to_string_lossy()))?;
    pool_files::apply(pool, &ops).map_err(|error| unusable(volume, pool, &error))
}

fn unusable(volume: &Volume, pool: &Directory, error: &io::Error) -> CodedError {
    let (name, path) = (&volume.meta.name, pool.path().display());
    let text = format!("cannot access the files of volume {name} in {path}: {error}");
    CodedError::new(ErrorCode::Disk, text)
        .with_fix("check that the pool's directory is writable, and has free space and inodes")
}
