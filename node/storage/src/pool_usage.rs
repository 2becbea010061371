//! Measures what takes the space of a local pool, and what deleting some volumes would free (POOL-10).

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use godwit_proto::api::{DataUsage, PoolUsage};
use godwit_proto::cluster::{Pool, Volume};
use godwit_proto::id::VolumeId;
use godwit_proto::replica_file::{SAVED_BLOCKS_OFFSET, SUFFIX};
use godwit_system::extents;

use crate::directory::Directory;
use crate::pool_space::BLOCK_BYTES;
use crate::volumes::{image_of_base, volume_of_saved_blocks};
use crate::{Storage, digests};

/// After this time, the rest is estimated, because a client is waiting.
const TIME_LIMIT: Duration = Duration::from_secs(4);
/// The part of a file that is mapped between two looks at the time.
const STEP_BYTES: u64 = 4 << 30;

/// A shared block counts for the first of these that has it, so the later ones show what deleting them would free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Disk,
    Snapshot,
    Retained,
    Image,
    SavedBlocks,
}

/// Counts each block of several files once.
struct Counter {
    deadline: Instant,
    /// The addresses of the shared blocks so far, ascending and disjoint.
    seen: Vec<Range<u64>>,
    is_estimate: bool,
}

impl Counter {
    fn new() -> Self {
        Self {
            deadline: Instant::now() + TIME_LIMIT,
            seen: Vec::new(),
            is_estimate: false,
        }
    }

    /// The bytes that only this file has, and the addresses of its other ones.
    fn split(&mut self, file: &File) -> io::Result<(u64, Vec<Range<u64>>)> {
        let (found, mut shared) = (file.metadata()?, Vec::new());
        for start in (0..found.len()).step_by(STEP_BYTES as usize) {
            if Instant::now() >= self.deadline {
                self.is_estimate = true;
                return Ok((extents::exclusive_bytes(file)?, Vec::new()));
            }
            let part = start..start + STEP_BYTES;
            shared.extend(
                extents::shared_in(file, &part)
                    .into_iter()
                    .map(|(logical, address)| {
                        let [first, end] =
                            [logical.start.max(part.start), logical.end.min(part.end)];
                        address + (first - logical.start)..address + (end - logical.start)
                    }),
            );
        }
        Ok((
            (found.blocks() * BLOCK_BYTES).saturating_sub(total(&shared)),
            shared,
        ))
    }

    /// The bytes of a file that no earlier one had.
    fn add(&mut self, file: &File) -> io::Result<u64> {
        let (exclusive, shared) = self.split(file)?;
        let before = total(&self.seen);
        self.seen.extend(shared);
        self.seen.sort_by_key(|range| range.start);
        self.seen.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        Ok(exclusive + total(&self.seen) - before)
    }
}

fn total(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

impl Storage {
    /// Divides the file system of a local pool. `snapshots` are the volumes of snapshots.
    ///
    /// # Errors
    /// The pool is unavailable.
    pub fn pool_usage(&self, pool: &Pool, snapshots: &BTreeSet<VolumeId>) -> io::Result<PoolUsage> {
        let directory = self.require_pool(pool).map_err(io::Error::other)?;
        let mut files =
            Vec::from_iter(directory.names()?.into_iter().filter_map(|name| {
                Some((kind_of(&directory, &name, snapshots)?, &directory, name))
            }));
        let store = Directory::open(&self.layout.images)?;
        if store.path().metadata()?.dev() == directory.path().metadata()?.dev() {
            files.extend(
                self.list_images()?
                    .iter()
                    .map(|id| (Kind::Image, &store, id.to_string())),
            );
        }
        files.sort_by_key(|(kind, ..)| *kind);
        let (mut counter, mut sizes) = (Counter::new(), [0; 5]);
        for (kind, directory, name) in files {
            // It may have been deleted meanwhile.
            if let Ok(file) = directory.open_existing(&name) {
                sizes[kind as usize] += counter.add(&file)?;
            }
        }
        let capacity = directory.capacity()?;
        let [
            disk_bytes,
            snapshot_bytes,
            retained_bytes,
            image_bytes,
            saved_bytes,
        ] = sizes;
        Ok(PoolUsage {
            total_bytes: capacity.total,
            free_bytes: capacity.free,
            disk_bytes,
            snapshot_bytes,
            image_bytes,
            retained_bytes,
            saved_bytes,
            other_bytes: capacity
                .total
                .saturating_sub(capacity.free + sizes.iter().sum::<u64>()),
            is_estimate: counter.is_estimate,
        })
    }

    /// Measures this node's copies of `volumes` together.
    ///
    /// # Errors
    /// A pool is unavailable, or a file cannot be read.
    pub fn data_usage(&self, volumes: &[(Pool, Volume)]) -> io::Result<DataUsage> {
        let (mut counter, mut usage) = (Counter::new(), DataUsage::default());
        for (pool, volume) in volumes {
            let directory = self.require_pool(pool).map_err(io::Error::other)?;
            let file = match directory.open_existing(&volume.id.to_string()) {
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && volume.mirrored().is_none() =>
                {
                    continue;
                }
                file => file?,
            };
            let (covered, uncovered) = self.coverage(&directory, volume, &file);
            usage.allocated_bytes += file.metadata()?.blocks() * BLOCK_BYTES;
            usage.exclusive_bytes += counter.split(&file)?.0;
            usage.covered_bytes += covered;
            usage.uncovered_bytes += uncovered;
        }
        Ok(DataUsage {
            is_estimate: counter.is_estimate,
            ..usage
        })
    }

    /// Whether this node's copy of a volume has a region without a digest.
    #[must_use]
    pub fn lacks_digests(&self, pool: &Pool, volume: &Volume) -> bool {
        self.open_pool(pool).is_some_and(|directory| {
            let file = directory.open_existing(&volume.id.to_string());
            file.is_ok_and(|file| {
                !self
                    .digests_of(&directory, volume, &file)
                    .is_complete(volume.size_bytes)
            })
        })
    }

    fn coverage(&self, pool: &Directory, volume: &Volume, file: &File) -> (u64, u64) {
        self.digests_of(pool, volume, file)
            .coverage(file, volume.size_bytes)
    }

    fn digests_of(&self, pool: &Directory, volume: &Volume, file: &File) -> godwit_digests::Table {
        digests::read(
            pool,
            &volume.id.to_string(),
            volume.id,
            file,
            self.is_only_complete(volume),
        )
    }

    /// Whether no other node has ever had all of the volume.
    pub(crate) fn is_only_complete(&self, volume: &Volume) -> bool {
        let found = volume
            .mirrored()
            .and_then(|found| Some((found, found.on(self.node)?.id)));
        found.is_none_or(|(found, own)| found.is_only_complete(own))
    }
}

/// `None` for a file that counts as other data.
fn kind_of(pool: &Directory, name: &str, snapshots: &BTreeSet<VolumeId>) -> Option<Kind> {
    let has_saved_blocks = || {
        pool.stat(name)
            .ok()
            .flatten()
            .is_some_and(|found| found.st_size.unsigned_abs() > SAVED_BLOCKS_OFFSET)
    };
    match name.parse::<VolumeId>() {
        Ok(id) if snapshots.contains(&id) => Some(Kind::Snapshot),
        Ok(_) => Some(Kind::Disk),
        _ if image_of_base(name).is_some() => Some(Kind::Image),
        _ if name.ends_with(godwit_digests::stored::SUFFIX) => None,
        _ if name.contains(".retained.") || name.contains(".stale.") => Some(Kind::Retained),
        _ if volume_of_saved_blocks(name).is_some()
            || name.ends_with(SUFFIX) && has_saved_blocks() =>
        {
            Some(Kind::SavedBlocks)
        }
        _ => None,
    }
}
