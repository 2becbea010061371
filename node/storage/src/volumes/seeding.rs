//! Prepares the data file of a new replica so that it shares the blocks of a relative (REP-25).

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Instant;

use godwit_control_plane::volumes::{ReplicaAction, Seed};
use godwit_proto::cluster::{ObjectRef, Pool, ReplicaProblem, Volume, VolumeReplica};
use godwit_system::extents::{exclusive_bytes, share_range};
use rustix::fs::{SeekFrom, seek};

use super::image_bases;
use crate::Storage;

/// Each step writes back this much of the seed, and blocks the writes of its VM meanwhile.
const STEP_BYTES: u64 = 4 << 20;
/// The largest block size of XFS and Btrfs.
const ALIGNMENT_BYTES: u64 = 64 << 10;

/// A copy that has taken no more than this is not why a pool is full.
const NEGLIGIBLE_BYTES: u64 = 1 << 20;

/// A durable file without a name, so a crash leaves nothing of it. Its content is arbitrary.
#[derive(Debug)]
pub struct SeededFile(pub(super) File);

impl Storage {
    /// Whether the files of a replica are about to be created.
    pub fn can_seed(&self, pool: &Pool, volume: &Volume, replica: &VolumeReplica) -> bool {
        self.open_pool(pool).is_some_and(|directory| {
            self.inspect(&directory, volume, replica) == Ok(ReplicaAction::Create)
                && !self.clones.has(volume)
        })
    }

    /// Clones `seed` for a replica of `volume`, as far as it gets until `should_stop`. `None` if this node lacks the image.
    ///
    /// # Errors
    /// The seed is missing, or its blocks cannot be shared.
    pub fn clone_seed(
        &self,
        pool: &Pool,
        volume: &Volume,
        seed: Seed,
        should_stop: &dyn Fn() -> bool,
    ) -> io::Result<Option<SeededFile>> {
        let directory = self.require_pool(pool).map_err(io::Error::other)?;
        let from = match seed {
            Seed::Volume(id) => Some(directory.open_existing(&id.to_string())?),
            Seed::Image { id, may_fetch } => match self.open_image(id).map_err(io::Error::other)? {
                Some(image) => image_bases::open(&directory, id, &image, &|bytes| {
                    may_fetch
                        && self
                            .spare_bytes(&directory)
                            .is_some_and(|spare| spare > bytes)
                })?,
                None => None,
            },
        };
        let Some(from) = from else {
            return Ok(None);
        };
        let to = directory.create_unnamed()?;
        to.set_len(volume.size_bytes)?;
        let common = from.metadata()?.len().min(volume.size_bytes);
        let (mut offset, end) = (0, common - common % ALIGNMENT_BYTES);
        while offset < end && !should_stop() {
            let start = match seek(&from, SeekFrom::Data(offset)) {
                Err(rustix::io::Errno::NXIO) => break,
                found => found? / STEP_BYTES * STEP_BYTES,
            };
            offset = end.min(start + STEP_BYTES);
            let began = Instant::now();
            share_range(&from, &to, start..offset)?;
            // A VM that writes to the seed gets at least half of the time.
            std::thread::sleep(began.elapsed());
        }
        to.sync_all()?;
        Ok(Some(SeededFile(to)))
    }

    /// The bytes that the first copy of a replica has taken, if it must give them up because only the pool's reserve is left (POOL-09).
    #[must_use]
    pub fn bytes_to_yield(&self, pool: &Pool, volume: &Volume) -> Option<u64> {
        let directory = self
            .open_pool(pool)
            .filter(|found| self.spare_bytes(found) == Some(0))?;
        let taken = exclusive_bytes(&directory.open_existing(&volume.id.to_string()).ok()?);
        taken.ok().filter(|bytes| *bytes > NEGLIGIBLE_BYTES)
    }

    /// Checks that the first resync of a replica may continue. Where blocks are shared, its need for space is not known in advance.
    ///
    /// # Errors
    /// Only the pool's reserve is left, and the replica is no clone, which needs no space.
    pub fn check_resync_space(
        &self,
        pool: &Pool,
        volume: &Volume,
        replica: &VolumeReplica,
    ) -> Result<(), ReplicaProblem> {
        let Some(directory) = self
            .open_pool(pool)
            .filter(|found| self.spare_bytes(found) == Some(0))
        else {
            return Ok(());
        };
        let is_clone = |file: File| {
            let allocated = file.metadata().map_or(0, |found| found.blocks() * 512);
            exclusive_bytes(&file)
                .is_ok_and(|bytes| bytes <= NEGLIGIBLE_BYTES && bytes <= allocated / 2)
        };
        let file = directory.open_existing(&volume.id.to_string());
        let is_for_job =
            matches!(volume.holder, Some(ObjectRef::Job(_))) && replica.problem.is_none();
        if self.clones.has(volume) || is_for_job && file.is_ok_and(is_clone) {
            return Ok(());
        }
        Err(ReplicaProblem {
            reason: format!(
                "the free space in pool {} is reserved for running VMs; free up space, and the copy will continue",
                pool.meta.name
            ),
            is_lost: false,
        })
    }
}
