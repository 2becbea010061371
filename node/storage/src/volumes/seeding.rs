//! Prepares the data file of a new replica so that it starts with the blocks of a relative (REP-25).

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Instant;

use godwit_control_plane::volumes::{ReplicaAction, Seed};
use godwit_proto::cluster::{ObjectRef, Pool, ReplicaProblem, Volume, VolumeReplica};
use godwit_proto::id::VolumeId;
use godwit_system::extents::{exclusive_bytes, share_range};

use super::image_bases;
use super::sharing::next_data;
use crate::directory::Directory;
use crate::{ImageReader, Storage};

/// Each step writes back this much of the seed, and blocks the writes of its VM meanwhile.
const STEP_BYTES: u64 = 4 << 20;
const SYNC_BYTES: u64 = 64 << 20;
const BLOCK_BYTES: usize = 4096;
/// The largest block size of XFS and Btrfs.
const ALIGNMENT_BYTES: u64 = 64 << 10;

/// A copy that has taken no more than this is not why a pool is full.
const NEGLIGIBLE_BYTES: u64 = 1 << 20;

/// A durable file without a name, so a crash leaves nothing of it. Its content is arbitrary.
#[derive(Debug)]
pub struct SeededFile(pub(super) Arc<File>);

/// The files into which images are being copied.
#[derive(Debug, Default)]
pub(crate) struct ImageCopies(Mutex<Vec<(VolumeId, Weak<File>)>>);

impl ImageCopies {
    /// The bytes that each has taken. They count as part of its volume, or a migration would seem to need them twice.
    pub(crate) fn allocated(&self) -> Vec<(String, u64)> {
        let copies = self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let measure = |(volume, file): (VolumeId, Weak<File>)| {
            Some((
                volume.to_string(),
                file.upgrade()?.metadata().ok()?.blocks() * 512,
            ))
        };
        copies.into_iter().filter_map(measure).collect()
    }

    fn add(&self, volume: VolumeId, file: &Arc<File>) {
        let mut copies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        copies.retain(|(_, file)| file.strong_count() > 0);
        copies.push((volume, Arc::downgrade(file)));
    }
}

impl Storage {
    /// Whether the files of a replica are about to be created.
    pub fn can_seed(&self, pool: &Pool, volume: &Volume, replica: &VolumeReplica) -> bool {
        self.open_pool(pool).is_some_and(|directory| {
            self.inspect(&directory, volume, replica) == Ok(ReplicaAction::Create)
                && !self.clones.has(volume)
        })
    }

    /// Clones `seed` for a replica of `volume`, as far as it gets until `should_stop`. An image whose blocks the pool cannot share
    /// is copied. `None` if this node lacks the image, or the space for that.
    ///
    /// # Errors
    /// The seed is missing, or its blocks cannot be shared.
    pub fn clone_seed(
        &self,
        pool: &Pool,
        volume: &Volume,
        (seed, shares_blocks): (Seed, bool),
        should_stop: &dyn Fn() -> bool,
    ) -> io::Result<Option<SeededFile>> {
        let directory = self.require_pool(pool).map_err(io::Error::other)?;
        let from = match seed {
            Seed::Volume(id) => directory.open_existing(&id.to_string())?,
            Seed::Image { id, may_fetch } => {
                let Some(image) = self.open_image(id).map_err(io::Error::other)? else {
                    return Ok(None);
                };
                let may_add_base = |bytes| {
                    may_fetch
                        && self
                            .spare_bytes(&directory)
                            .is_some_and(|spare| spare > bytes)
                };
                let base =
                    shares_blocks.then(|| image_bases::open(&directory, id, &image, &may_add_base));
                match base.transpose()?.flatten() {
                    Some(base) => base,
                    None => return self.copy_image(&directory, volume, &image, should_stop),
                }
            }
        };
        let to = directory.create_unnamed()?;
        to.set_len(volume.size_bytes)?;
        let common = from.metadata()?.len().min(volume.size_bytes);
        let (mut offset, end) = (0, common - common % ALIGNMENT_BYTES);
        while offset < end
            && !should_stop()
            && let Some(data) = next_data(&from, offset)?
        {
            let start = data / STEP_BYTES * STEP_BYTES;
            offset = end.min(start + STEP_BYTES);
            let began = Instant::now();
            share_range(&from, &to, start..offset)?;
            // A VM that writes to the seed gets at least half of the time.
            std::thread::sleep(began.elapsed());
        }
        to.sync_all()?;
        Ok(Some(SeededFile(Arc::new(to))))
    }

    /// Writing these blocks takes as long as if they came from the writer, but spares the link.
    fn copy_image(
        &self,
        pool: &Directory,
        volume: &Volume,
        image: &ImageReader,
        should_stop: &dyn Fn() -> bool,
    ) -> io::Result<Option<SeededFile>> {
        // The volume may have discarded all of them, and other copies may be in progress.
        let has_space = |bytes: u64| self.spare_bytes(pool).is_some_and(|spare| spare > bytes);
        if !has_space(image.allocated_bytes().saturating_mul(2)) {
            return Ok(None);
        }
        // Other copies of this image need not wait for this one.
        let _ = image.0.unlock();
        let to = Arc::new(pool.create_unnamed()?);
        self.image_copies.add(volume.id, &to);
        to.set_len(volume.size_bytes)?;
        let end = image.0.metadata()?.len().min(volume.size_bytes);
        let (mut offset, mut buffer) = (0, vec![0; STEP_BYTES as usize]);
        while !should_stop()
            && has_space(STEP_BYTES)
            && let Some(start) = next_data(&image.0, offset)?.filter(|&start| start < end)
        {
            offset = end.min(start + STEP_BYTES);
            let data = &mut buffer[..(offset - start) as usize];
            image.0.read_exact_at(data, start)?;
            let is_zero = |block: &[u8]| block == &[0; BLOCK_BYTES][..block.len()];
            let (blocks, mut at) = (Vec::from_iter(data.chunks(BLOCK_BYTES).map(is_zero)), 0);
            for run in blocks.chunk_by(PartialEq::eq) {
                let part = &data[at..data.len().min(at + run.len() * BLOCK_BYTES)];
                if !run[0] {
                    to.write_all_at(part, start + at as u64)?;
                }
                at += part.len();
            }
            // Otherwise the last sync could outlast the time limit by far.
            if start / SYNC_BYTES != offset / SYNC_BYTES {
                to.sync_data()?;
            }
        }
        to.sync_all()?;
        Ok(Some(SeededFile(to)))
    }

    /// The bytes that an optional replica has taken, if it must give them up because only the pool's reserve is left (POOL-09).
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
