//! Measures pools: their capacity and free space, their reserve, and the bytes allocated to their volumes.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::{fs, io};

use godwit_proto::api::{HostSpace, PoolRoom, PoolSpace};
use godwit_proto::cluster::{Pool, RetainedCopy};
use godwit_proto::id::{PoolId, VolumeId};

use godwit_system::extents::exclusive_bytes;

use crate::Storage;
use crate::directory::Directory;
use crate::volumes::{image_of_base, volume_of_saved_blocks};

/// Migrations leave a twentieth of a file system to the VMs that run there, up to this many bytes.
const MAX_RESERVE_BYTES: u64 = 1 << 30;
/// They leave this much more where the Raft store is, for its log and a snapshot.
const STORE_RESERVE_BYTES: u64 = 256 << 20;
/// The unit of `st_blocks`, see stat(2).
pub(crate) const BLOCK_BYTES: u64 = 512;

/// A pool that is available on this node.
#[derive(Debug)]
pub struct AvailablePool {
    /// Its capacity, if the file system reports one.
    pub capacity: Option<PoolRoom>,
}

impl Storage {
    /// Checks whether `pool` is available on this node. Marks the directory of a local pool when it is first seen,
    /// unless the node's `volumes` are missing there, or it belongs to another pool that `exists`.
    pub fn probe_pool(
        &self,
        pool: &Pool,
        volumes: &[VolumeId],
        exists: impl Fn(PoolId) -> bool,
    ) -> Option<AvailablePool> {
        let directory = self.open_or_mark_pool(pool, volumes, exists)?;
        if pool.kind == godwit_proto::cluster::PoolKind::Local {
            crate::metadata_reserve::fill(&directory);
            if let Err(error) = directory.unshare_single_blocks() {
                tracing::trace!(%error, "cannot set the copy-on-write extent size of a pool");
            }
        }
        let capacity = directory.capacity().ok().map(|capacity| PoolRoom {
            pool: pool.id.to_string(),
            total_bytes: capacity.total,
            free_bytes: capacity.free,
            largest_file_bytes: capacity.largest_file,
        });
        Some(AvailablePool { capacity })
    }

    /// Measures the free space of the `local` pools that are available, and the volumes in them.
    ///
    /// The `expendable` copies, copies of images and saved blocks count as free, because they are deleted as the pool fills up (RET-04).
    pub fn measure_pools(
        &self,
        local: &[Pool],
        expendable: &[RetainedCopy],
        saved_blocks_yield: &dyn Fn(VolumeId) -> bool,
    ) -> HostSpace {
        let store = fs::metadata(self.data_dir()).map(|found| found.dev()).ok();
        let mut space = HostSpace::default();
        let mut reclaimable = BTreeMap::<u64, u64>::new();
        for pool in local {
            let Some(directory) = self.open_pool(pool) else {
                continue;
            };
            let copies = expendable.iter().filter(|copy| copy.pool == pool.id);
            let retained: u64 = copies
                .filter_map(|copy| self.retained_bytes(&directory, copy))
                .sum();
            let retained = retained + kept_bytes(&directory, saved_blocks_yield);
            // Free space comes first: data that arrives in between must not count as both used and still to come.
            if let Ok(Some(free)) = free_space(&directory, store) {
                *reclaimable.entry(free.file_system).or_default() += retained;
                space.pools.insert(pool.id.to_string(), free);
            }
            space
                .volumes
                .extend(allocated(&directory).unwrap_or_default());
        }
        for (volume, bytes) in self.image_copies.allocated() {
            space.volumes.entry(volume).or_insert(bytes);
        }
        for image in self.list_images().unwrap_or_default() {
            if let Ok(file) = fs::metadata(self.image_path(image)) {
                space
                    .images
                    .insert(image.to_string(), file.blocks() * BLOCK_BYTES);
            }
        }
        for pool in space.pools.values_mut() {
            pool.free_bytes += reclaimable[&pool.file_system];
        }
        space
    }

    /// The free bytes of a pool, and the number below which retained copies are deleted. That is above the reserve, so that no
    /// copy in progress reaches it first. `None` if they are unknown.
    pub(crate) fn free_and_minimum(&self, pool: &Pool) -> Option<(u64, u64)> {
        if pool.rbd.is_some() {
            let room = self.probe_rbd_pool(pool).ok()?;
            return (room.total_bytes > 0)
                .then(|| (room.free_bytes, 2 * reserve_bytes(room.total_bytes)));
        }
        let store = fs::metadata(self.data_dir()).map(|found| found.dev()).ok();
        let space = free_space(&self.open_pool(pool)?, store).ok()??;
        Some((space.free_bytes, 2 * space.reserve_bytes))
    }

    /// The free bytes of a pool above its reserve. `None` if they are unknown.
    pub(crate) fn spare_bytes(&self, pool: &Directory) -> Option<u64> {
        let store = fs::metadata(self.data_dir()).map(|found| found.dev()).ok();
        let space = free_space(pool, store).ok()??;
        Some(space.free_bytes.saturating_sub(space.reserve_bytes))
    }

    /// Whether only the reserve of a pool is left.
    #[must_use]
    pub fn is_in_reserve(&self, pool: &Pool) -> bool {
        self.open_pool(pool)
            .is_some_and(|found| self.spare_bytes(&found) == Some(0))
    }

    /// The device number of a pool's file system.
    pub fn file_system_of(&self, pool: &Pool) -> Option<u64> {
        let directory = pool.rbd.is_none().then(|| self.open_pool(pool))??;
        Some(fs::metadata(directory.path()).ok()?.dev())
    }
}

/// The bytes of a file system of this size that migrations and jobs leave to the VMs that run there.
#[must_use]
pub fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / 20).min(MAX_RESERVE_BYTES)
}

/// `store` is the device of the data directory. `None` for a file system that reports no size.
fn free_space(pool: &Directory, store: Option<u64>) -> io::Result<Option<PoolSpace>> {
    let file_system = fs::metadata(pool.path())?.dev();
    let capacity = pool.capacity()?;
    let for_store = match store == Some(file_system) {
        true => STORE_RESERVE_BYTES,
        false => 0,
    };
    Ok((capacity.total > 0).then(|| PoolSpace {
        file_system,
        free_bytes: capacity.free,
        reserve_bytes: reserve_bytes(capacity.total) + for_store,
    }))
}

/// What deleting the copies of images and the expendable saved blocks would free.
fn kept_bytes(pool: &Directory, saved_blocks_yield: &dyn Fn(VolumeId) -> bool) -> u64 {
    let is_expendable = |name: &String| match volume_of_saved_blocks(name) {
        Some(volume) => saved_blocks_yield(volume),
        None => image_of_base(name).is_some(),
    };
    let names = pool
        .names()
        .unwrap_or_default()
        .into_iter()
        .filter(is_expendable);
    names
        .filter_map(|name| exclusive_bytes(&pool.open_existing(&name).ok()?).ok())
        .sum()
}

/// The bytes allocated to each volume. The names of all its copies begin with its id, and the one in use is the one that
/// was written last.
fn allocated(pool: &Directory) -> io::Result<Vec<(String, u64)>> {
    let mut newest = BTreeMap::new();
    for name in pool.names()? {
        if name.ends_with(godwit_proto::replica_file::SUFFIX)
            || name.ends_with(godwit_digests::stored::SUFFIX)
            || name.contains(".retained.")
            || volume_of_saved_blocks(&name).is_some()
        {
            continue;
        }
        let id = name.split('.').next().unwrap_or_default();
        let Ok(volume) = id.parse::<VolumeId>() else {
            continue;
        };
        // The file may have been renamed or removed meanwhile.
        let Ok(file) = fs::symlink_metadata(pool.path().join(&name)) else {
            continue;
        };
        let found = (file.modified()?, file.blocks().saturating_mul(BLOCK_BYTES));
        let known = newest.entry(volume).or_insert(found);
        *known = found.max(*known);
    }
    let volumes = newest.into_iter();
    Ok(volumes
        .map(|(id, (_, bytes))| (id.to_string(), bytes))
        .collect())
}
