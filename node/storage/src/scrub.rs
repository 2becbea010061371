//! Checks the files that nothing writes to against their digests, all together, so that shared blocks are read once (DIG-09).

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use godwit_control_plane::state::State;
use godwit_digests::{Damage, NONE, REGION_BYTES, Reading, Scanner, Table, stored};
use godwit_proto::cluster::{
    Image, Pool, PoolKind, ReplicaId, RetainedCopy, RetentionPhase, VmSnapshot,
};
use godwit_proto::id::VolumeId;

use crate::directory::Directory;
use crate::volumes::{base_name, locked};
use crate::{Storage, digests};

/// The most files that are checked together. Their digests are in memory.
const BATCH_FILES: usize = 512;
/// In the image store. It was modified when the last scrub ended.
const STAMP: &str = ".scrubbed";

/// What a file is.
#[derive(Clone, Debug)]
pub enum Stored {
    /// This node's replica of the volume of a snapshot, and whether the volume has no other.
    Snapshot(Pool, VolumeId, ReplicaId, bool),
    /// A retained copy.
    Retained(Pool, Box<RetainedCopy>),
    /// An image in the store.
    Image(Image),
    /// The copy of an image in a pool.
    ImageCopy(Pool, Image),
}

/// A file to check. It is opened only for a step, so that deleting it frees its space.
#[derive(Debug)]
pub struct ScrubItem {
    /// What it is.
    pub stored: Stored,
    /// Where it is.
    pub path: PathBuf,
    /// What the check has found.
    pub damage: Option<Damage>,
    table: Table,
    /// Its inode and modification time. After a repair or a replacement, it is left alone.
    identity: (u64, u64),
}

impl ScrubItem {
    fn open(&self) -> Option<File> {
        let (directory, name) = (
            Directory::open(self.path.parent()?).ok()?,
            self.path.file_name()?,
        );
        let file = directory.open_existing(name.to_str()?).ok()?;
        (identity(&file) == Some(self.identity)).then_some(file)
    }
}

fn identity(file: &File) -> Option<(u64, u64)> {
    let found = file.metadata().ok()?;
    Some((found.ino(), stored::modified(&found)))
}

impl Storage {
    /// What this node may have that nothing writes to. The snapshots of a VM are neighbors.
    #[must_use]
    pub fn stored_things(&self, state: &State) -> Vec<Stored> {
        let (local, mut all) = (
            |id| state.pool(id).filter(|pool| pool.kind == PoolKind::Local),
            Vec::new(),
        );
        for image in state.images() {
            all.push(Stored::Image(image.clone()));
            let pools = state.pools().filter(|pool| pool.kind == PoolKind::Local);
            all.extend(pools.map(|pool| Stored::ImageCopy(pool.clone(), image.clone())));
        }
        let copies = state
            .retained_copies()
            .filter(|copy| copy.node == Some(self.node) && copy.phase == RetentionPhase::Kept);
        all.extend(copies.filter_map(|copy| {
            Some(Stored::Retained(
                local(copy.pool)?.clone(),
                Box::new(copy.clone()),
            ))
        }));
        let mut snapshots = Vec::from_iter(state.objects::<VmSnapshot>());
        snapshots.sort_by_key(|snapshot| snapshot.guest);
        let volumes = snapshots.into_iter().flat_map(VmSnapshot::volumes);
        all.extend(volumes.filter_map(|id| {
            let replication = state.volume(id)?.replication.as_ref()?;
            let own = replication.on(self.node).filter(|own| own.is_usable())?;
            let is_single = replication.is_only_complete(own.id);
            Some(Stored::Snapshot(
                local(own.pool)?.clone(),
                id,
                own.id,
                is_single,
            ))
        }));
        all
    }

    /// Checks `things`, and returns those that are damaged. `step` gets the bytes that were read since its last call, and ends
    /// the scrub with `false`.
    #[must_use]
    pub fn scrub(
        &self,
        things: &[Stored],
        step: &mut dyn FnMut(u64) -> bool,
    ) -> Option<Vec<ScrubItem>> {
        let (mut scanner, mut damaged) = (Scanner::new(Reading::Disk), Vec::new());
        let mut items = things
            .iter()
            .filter_map(|stored| self.item(stored))
            .peekable();
        while items.peek().is_some() {
            let mut batch = Vec::from_iter(items.by_ref().take(BATCH_FILES));
            let regions = batch.iter().map(|item| item.table.0.len() as u64).max();
            for region in 0..regions.unwrap_or(0) {
                for item in batch
                    .iter_mut()
                    .filter(|item| item.table.of(region) != NONE)
                {
                    let (Some(file), before) = (item.open(), scanner.read_bytes()) else {
                        continue;
                    };
                    let is_intact = |scanner: &mut Scanner| {
                        scanner.digest(&file, region).ok() == Some(item.table.of(region))
                    };
                    // The address of a block that another file has shared may have been reused since.
                    if !is_intact(&mut scanner)
                        && !is_intact(&mut Scanner::new(Reading::Disk))
                        && item.open().is_some()
                    {
                        let size = file.metadata().map_or(u64::MAX, |found| found.len());
                        Damage::add(&mut item.damage, region, size);
                    }
                    drop(file);
                    step(scanner.read_bytes() - before).then_some(())?;
                }
            }
            damaged.extend(batch.into_iter().filter(|item| item.damage.is_some()));
        }
        Some(damaged)
    }

    /// Gives an image or a retained copy the digests that it lacks. A snapshot gets them from its writer. Returns an image
    /// that fails its SHA-256. `step` is as for [`Storage::scrub`].
    pub fn complete_digests(
        &self,
        stored: &Stored,
        step: &mut dyn FnMut(u64) -> bool,
    ) -> Option<ScrubItem> {
        let mut item = self.item(stored)?;
        if let Stored::Retained(..) = stored {
            let (mut scanner, before) = (Scanner::new(Reading::Disk), item.table.clone());
            for region in 0..item.open()?.metadata().ok()?.len().div_ceil(REGION_BYTES) {
                if item.table.of(region) == NONE {
                    let read_bytes = scanner.read_bytes();
                    item.table.set(
                        region,
                        scanner.digest(&item.open()?, region).unwrap_or(NONE),
                    );
                    step(scanner.read_bytes() - read_bytes).then_some(())?;
                }
            }
            if item.table != before {
                let (pool, name) = (
                    Directory::open(item.path.parent()?).ok()?,
                    item.path.file_name()?,
                );
                digests::write(&pool, name.to_str()?, &item.open()?, &item.table);
            }
        }
        item.damage.is_some().then_some(item)
    }

    /// Deletes the damaged copy of an image, which the next volume replaces.
    ///
    /// # Errors
    /// The file cannot be deleted.
    pub fn delete_image_copy(&self, pool: &Pool, image: &Image) -> io::Result<()> {
        self.require_pool(pool)
            .map_err(io::Error::other)?
            .remove(&base_name(image.id))
    }

    /// Reports a file with the unexplained ones for as long as it exists, or withdraws that.
    pub fn set_damaged(&self, path: &Path, text: Option<String>) {
        let mut files = locked(&self.damaged_files);
        files.remove(path);
        files.extend(text.map(|text| (path.into(), text)));
    }

    pub(crate) fn damaged_files(&self) -> Vec<(PathBuf, String)> {
        let all = locked(&self.damaged_files).clone().into_iter();
        all.filter(|(path, _)| path.exists()).collect()
    }

    /// When the last scrub ended. If there has been none, the time counts from the first call.
    #[must_use]
    pub fn last_scrub(&self) -> SystemTime {
        let stamp = self.layout.images.join(STAMP).metadata();
        stamp
            .and_then(|found| found.modified())
            .unwrap_or_else(|_| {
                self.set_last_scrub(SystemTime::now());
                SystemTime::now()
            })
    }

    /// Records when the last scrub ended, for the next daemon.
    pub fn set_last_scrub(&self, time: SystemTime) {
        let stamp = File::create(self.layout.images.join(STAMP));
        if let Err(error) = stamp.and_then(|file| file.set_modified(time)) {
            tracing::warn!(%error, "cannot record the time of a scrub");
        }
    }

    /// `None` if this node lacks the file.
    fn item(&self, stored: &Stored) -> Option<ScrubItem> {
        let (directory, name) = match stored {
            Stored::Image(image) => (
                Directory::open(&self.layout.images).ok()?,
                image.id.to_string(),
            ),
            Stored::ImageCopy(pool, image) => (self.open_pool(pool)?, base_name(image.id)),
            Stored::Snapshot(pool, volume, ..) => (self.open_pool(pool)?, volume.to_string()),
            Stored::Retained(pool, copy) => {
                let directory = self.open_pool(pool)?;
                let name = self.find_retained(&directory, copy).ok()??;
                (directory, name)
            }
        };
        let file = directory.open_existing(&name).ok()?;
        let identity = identity(&file)?;
        let found = match stored {
            Stored::Image(image) => self.image_digests(image).ok()?,
            Stored::ImageCopy(_, image) => Ok(self.image_digests(image).ok()?.ok()?),
            Stored::Snapshot(_, volume, _, is_single) => {
                Ok(digests::read(&directory, &name, *volume, &file, *is_single))
            }
            Stored::Retained(_, copy) => {
                Ok(digests::read(&directory, &name, copy.file, &file, false))
            }
        };
        Some(ScrubItem {
            stored: stored.clone(),
            path: directory.path().join(name),
            damage: found.clone().err(),
            table: found.unwrap_or_default(),
            identity,
        })
    }
}
