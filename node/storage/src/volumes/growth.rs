//! Extends the files of a volume that grows (REP-13, REP-14).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use godwit_control_plane::volumes::{GrowthStep, before_growth, growth_canceled, growth_step};
use godwit_proto::cluster::{GrowthReport, Pool, Volume};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::VolumeId;
use godwit_system::size::bytes;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::{pool_files, replicas, unusable};
use crate::directory::Directory;
use crate::pools::MARKER;
use crate::{StateReader, Storage};

/// The committed size to which this daemon has extended a replica of each volume.
///
/// The daemon's tasks have states of different ages. To one with an older state, the file would look enlarged by hand.
#[derive(Debug, Default)]
pub(crate) struct Extensions(Mutex<BTreeMap<VolumeId, Arc<Mutex<u64>>>>);

impl Extensions {
    /// The largest size that a replica of `volume` was extended to, or 0.
    pub(super) fn size(&self, volume: VolumeId) -> u64 {
        let size = locked(&self.0).get(&volume).cloned();
        size.map_or(0, |size| *locked(&size))
    }

    /// Extends a replica to a committed size. The process that records the size in the metadata syncs the file first.
    pub(super) fn extend_replica(&self, pool: &Directory, volume: &Volume) -> io::Result<()> {
        let lock = self.lock_of(volume.id);
        let mut size = locked(&lock);
        *size = volume.size_bytes.max(*size);
        let data = pool.open_existing(&volume.id.to_string())?;
        let metadata = pool.open_existing(&replicas::metadata_name(volume.id));
        // A process that has the lock watches the modification time, and records it when it closes the replica.
        let Some(metadata) = metadata.ok().filter(|file| file.try_lock().is_ok()) else {
            return extend(&data, *size);
        };
        // A new time would look like a restore from a backup, which costs a single replica its digests (REP-23).
        let modified = data.metadata()?.modified()?;
        extend(&data, *size)?;
        if let Err(error) = data.set_modified(modified) {
            tracing::warn!(%error, volume = %volume.id, "cannot keep the modification time of a replica; it may lose its digests");
        }
        metadata.unlock()
    }

    /// It is held while a file's length changes, which would otherwise truncate the file after a concurrent extension.
    pub(super) fn lock_of(&self, volume: VolumeId) -> Arc<Mutex<u64>> {
        locked(&self.0).entry(volume).or_default().clone()
    }
}

impl Storage {
    /// Checks that this node's files of a volume can have `size_bytes`. Below feature level 4, if the node has the volume itself
    /// and no replica metadata records its size, the file is extended durably. The caller then commits the size.
    ///
    /// # Errors
    /// The volume cannot grow now, a pool is unavailable or cannot hold such a file, or the file is incomplete or larger.
    pub fn prepare_growth(
        &self,
        cluster: &impl StateReader,
        id: VolumeId,
        size_bytes: u64,
    ) -> Result<(), CodedError> {
        let (volume, pool, is_blank, has_level_4) = cluster.read_state(|state| {
            let found = state.volume(id).and_then(|volume| {
                let own = volume.mirrored().and_then(|found| found.on(self.node));
                let pool = own.filter(|_| volume.node != Some(self.node));
                Some((
                    volume,
                    state.pool(pool.map_or(volume.pool, |replica| replica.pool))?,
                ))
            });
            let (volume, pool) = found.ok_or_else(|| {
                CodedError::new(ErrorCode::NotFound, format!("volume {id} was deleted"))
            })?;
            let checked = state.check_growth(volume, size_bytes);
            checked.map_err(|refusal| refusal.to_coded_error())?;
            Ok::<_, CodedError>((
                volume.clone(),
                pool.clone(),
                state.is_blank(volume),
                state.has_level_4(),
            ))
        })?;
        let directory = self.require_pool(&pool)?;
        check_limit(&pool, &directory, size_bytes)?;
        if volume.node.is_some_and(|node| node != self.node) {
            return Ok(());
        }
        let failed = |error| unusable(&volume, &directory, &error);
        // No metadata may appear between the decision and the extension. A shared pool may hang, and must not block the local ones.
        let changing = volume.node.map(|_| self.lock_local_volumes());
        let header = replicas::read_header(&directory, id).map_err(failed)?;
        let data = pool_files::facts(&directory, &id.to_string()).map_err(failed)?;
        let must_extend = before_growth(&volume, is_blank, size_bytes, data, header)
            .map_err(|error| error.coded(&volume, &directory.path().to_string_lossy()))?;
        if has_level_4 || !must_extend {
            return Ok(());
        }
        let lock = self.extensions.lock_of(id);
        let extending = locked(&lock);
        let file = extend_own(&directory, &volume, size_bytes).map_err(failed)?;
        // The sync also writes what a running VM has not flushed, which may take long.
        drop((extending, changing));
        file.sync_all()
            .and_then(|()| directory.sync())
            .map_err(failed)
    }

    /// Does this node's part of a committed resize. Returns the report to propose, unless the resize no longer waits for this node.
    ///
    /// # Errors
    /// The durable length of the file is unknown. The caller reports that, and tries again unless the resize ends.
    pub fn continue_growth(
        &self,
        cluster: &impl StateReader,
        id: VolumeId,
    ) -> Result<Option<GrowthReport>, CodedError> {
        let (before, pool) = self.find_volume(cluster, id)?;
        let changing = before.node.map(|_| self.lock_local_volumes());
        let lock = self.extensions.lock_of(id);
        let extending = locked(&lock);
        let Some((volume, began, is_blank)) = cluster.read_state(|state| {
            let volume = state
                .growing_on(self.node)
                .find(|volume| (volume.id, volume.pool) == (id, before.pool))?;
            Some((
                volume.clone(),
                volume.unsettled_growth()?.began,
                state.is_blank(volume),
            ))
        }) else {
            return Ok(None);
        };
        let (size_bytes, failed) = (volume.reserved_bytes(), |error| {
            unusable(&volume, &pool, &error)
        });
        let header = replicas::read_header(&pool, id).map_err(failed)?;
        let data = || pool_files::facts(&pool, &id.to_string()).map_err(failed);
        let error = match growth_step(&volume, is_blank, data()?, header) {
            None => return Ok(None),
            Some(GrowthStep::Complete) => None,
            Some(GrowthStep::Cancel) => Some(growth_canceled()),
            Some(GrowthStep::Fail(error)) => {
                Some(error.coded(&volume, &pool.path().to_string_lossy()))
            }
            Some(GrowthStep::Extend) => match extend_own(&pool, &volume, size_bytes) {
                Ok(file) => {
                    // A start must not wait for the sync.
                    drop((extending, changing));
                    file.sync_all().and_then(|()| pool.sync()).map_err(failed)?;
                    None
                }
                Err(error) if data()?.is_none_or(|data| data.size_bytes < size_bytes) => {
                    Some(failed(error))
                }
                Err(error) => return Err(failed(error)),
            },
        };
        Ok(Some(GrowthReport {
            volume: id,
            began,
            node: self.node,
            error,
            may_have_grown: false,
        }))
    }
}

/// Creates or extends a volume's own file, without syncing it. The caller holds [`Extensions::lock_of`].
fn extend_own(pool: &Directory, volume: &Volume, size_bytes: u64) -> io::Result<File> {
    let file = pool.open_or_create(&volume.id.to_string())?;
    // Another node may be extending a shared file too. Unlike a truncation, this never shortens it, but it allocates a block.
    if volume.node.is_some()
        || fallocate(&file, FallocateFlags::empty(), size_bytes - 1, 1).is_err()
    {
        extend(&file, size_bytes)?;
    }
    Ok(file)
}

fn extend(file: &File, size_bytes: u64) -> io::Result<()> {
    if file.metadata()?.len() < size_bytes {
        file.set_len(size_bytes)?;
    }
    Ok(())
}

/// Checks that a file of the pool can be so large, without changing one: lseek(2) rejects offsets past the file system's limit.
fn check_limit(pool: &Pool, directory: &Directory, size_bytes: u64) -> Result<(), CodedError> {
    let known = directory
        .capacity()
        .ok()
        .and_then(|found| found.largest_file);
    let probed = directory
        .open_existing(MARKER)
        .map(|marker| seek(marker, SeekFrom::Start(size_bytes)));
    if known.is_none_or(|limit| size_bytes <= limit) && !matches!(probed, Ok(Err(Errno::INVAL))) {
        return Ok(());
    }
    let (size, name) = (bytes(size_bytes), &pool.meta.name);
    let text = format!("{size} exceeds the maximum file size in pool {name}");
    Err(CodedError::new(ErrorCode::RequestInvalid, text).with_fix(
        "use a smaller size, or a pool on a file system that supports larger files, such as XFS",
    ))
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use godwit_control_plane::volumes::ReplicaAction;

    use super::*;
    use crate::test_node;

    #[test]
    fn a_replica_is_extended_in_place_and_stays_valid_for_an_older_state() {
        let (_dir, storage, pool, directory) = test_node::with_pool();
        let id = VolumeId::from_bytes([2; 16]);
        let volume = |size_bytes| test_node::replicated_volume(id, size_bytes);
        let mut replica = volume(512).replication.unwrap().replicas.remove(0);
        let file = directory.join(id.to_string());
        fs::write(&file, [7; 512]).unwrap();
        let adopted = storage.check_replica(&pool, &volume(512), &replica);
        assert_eq!(adopted, Ok(ReplicaAction::Adopt));
        replica.is_created = true;
        let modified = std::time::UNIX_EPOCH;
        File::open(&file).unwrap().set_modified(modified).unwrap();

        for size_bytes in [1024, 512] {
            let checked = storage.check_replica(&pool, &volume(size_bytes), &replica);
            assert_eq!(checked, Ok(ReplicaAction::Use));
            assert_eq!(fs::read(&file).unwrap(), [[7; 512], [0; 512]].concat());
            assert_eq!(fs::metadata(&file).unwrap().modified().unwrap(), modified);
        }

        fs::write(&file, [7; 100]).unwrap();
        let truncated = storage.check_replica(&pool, &volume(1024), &replica);
        assert!(truncated.unwrap_err().is_lost);
        assert_eq!(fs::read(&file).unwrap().len(), 100);

        let directory = storage.require_pool(&pool).unwrap();
        check_limit(&pool, &directory, 1 << 30).unwrap();
        check_limit(&pool, &directory, 1 << 63).unwrap_err();
    }
}
