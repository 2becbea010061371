//! Frees the space of data that no snapshot needs (BAK-15).

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::index::Index;
use crate::lock::Lock;
use crate::pack::{Blob, INDEX_BLOBS, Kind, Pack, Packer};
use crate::parallel::{for_each, locked};
use crate::store::Folder;
use crate::{Error, Id, Progress, Repository};

/// A pack is rewritten once this many percent of it are unused.
const REPACK_PERCENT: u64 = 30;
/// Each backup adds an index file. They are merged once there are this many more than necessary.
const SPARE_INDEX_FILES: usize = 10;
/// The lock is checked once for this many deletions.
const DELETIONS_PER_CHECK: usize = 64;

/// The result of a prune.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The bytes by which the repository has shrunk.
    pub freed_bytes: u64,
    /// The size of the packs that remain.
    pub stored_bytes: u64,
}

impl Repository {
    /// Deletes unused packs, and rewrites those that are mostly unused. It deletes nothing if any snapshot is damaged.
    ///
    /// # Errors
    /// The repository is in use or damaged, or the target fails.
    pub fn prune(&self, progress: Progress<'_>) -> Result<Pruned, Error> {
        let lock = self.lock(true)?;
        let index = Index::load(self, true)?;
        let used = self.used_blobs(&index)?;
        let is_used = |blob: &Blob| used[blob.kind as usize].contains(&blob.id);
        let files = self.store.list(Folder::Data)?;
        self.store.clean();

        let (mut kept, mut repacked) = (Vec::new(), Vec::new());
        for pack in index.by_pack() {
            let unused: u64 = pack
                .blobs
                .iter()
                .filter(|blob| !is_used(blob))
                .map(|blob| u64::from(blob.length))
                .sum();
            // Concurrent backups and interrupted prunes store a blob twice. Only reading tells which copy is intact.
            let has_duplicates = pack
                .blobs
                .iter()
                .any(|blob| is_used(blob) && index.find(blob.kind, blob.id).len() > 1);
            match pack.blobs.iter().any(is_used) {
                true if unused * 100 < size(&pack) * REPACK_PERCENT && !has_duplicates => {
                    kept.push(pack);
                }
                true => repacked.push(pack),
                false => {}
            }
        }
        // These go first, which makes room on a full target.
        let indexed: HashSet<Id> = index.packs.iter().copied().collect();
        let unindexed = files
            .iter()
            .map(|(id, _)| *id)
            .filter(|id| !indexed.contains(id));
        self.delete(&lock, Folder::Data, &unindexed.collect::<Vec<_>>())?;

        let is_tidy = kept.len() == index.packs.len()
            && index.missing.is_empty()
            && index.damaged_files.is_empty()
            && index.files.len() <= index.blobs.len() / INDEX_BLOBS + SPARE_INDEX_FILES;
        if !is_tidy {
            let packer = Packer::new(self);
            let (total, done) = (repacked.iter().map(size).sum(), AtomicU64::new(0));
            let (kept, written) = (Mutex::new(kept), Mutex::new(HashSet::new()));
            let is_first = |blob: &Blob| locked(&written).insert((blob.kind as usize, blob.id));
            let copied = for_each(&repacked, |pack| {
                if !self
                    .copy_blobs(pack, &packer, is_used, is_first)?
                    .is_empty()
                {
                    locked(&kept).push(pack.clone());
                }
                progress(done.fetch_add(size(pack), Ordering::Relaxed), total);
                Ok(())
            });
            let mut kept = std::mem::take(&mut *locked(&kept));
            let packer = match copied.and_then(|()| packer.flush()) {
                Ok(()) => packer,
                // The packs that are entirely unused can still be deleted.
                Err(error) if error.is_unwritable() => {
                    kept.retain(|pack| repacked.iter().all(|other| other.id != pack.id));
                    kept.extend(repacked);
                    Packer::new(self)
                }
                Err(error) => return Err(error),
            };
            let mut unused = indexed;
            for pack in &kept {
                unused.remove(&pack.id);
            }
            let write_index = |packer: &Packer| {
                kept.iter()
                    .try_for_each(|pack| packer.list(pack.clone()))
                    .and_then(|()| packer.flush())
            };
            match write_index(&packer) {
                // Not even the index fits. The old one may name missing packs, as long as no snapshot needs them.
                Err(error) if error.is_unwritable() => {
                    let empty = index
                        .by_pack()
                        .into_iter()
                        .filter(|pack| !pack.blobs.iter().any(is_used));
                    self.delete(
                        &lock,
                        Folder::Data,
                        &Vec::from_iter(empty.map(|pack| pack.id)),
                    )?;
                    write_index(&Packer::new(self))?;
                }
                written => written?,
            }
            self.delete(
                &lock,
                Folder::Index,
                &[index.files, index.damaged_files].concat(),
            )?;
            self.delete(&lock, Folder::Data, &Vec::from_iter(unused))?;
        }
        let total = |files: &[(Id, u64)]| {
            files
                .iter()
                .fold(0, |sum: u64, (_, size)| sum.saturating_add(*size))
        };
        let stored_bytes = total(&self.store.list(Folder::Data)?);
        Ok(Pruned {
            freed_bytes: total(&files).saturating_sub(stored_bytes),
            stored_bytes,
        })
    }

    /// The blobs of each kind that snapshots need, including the snapshots that restic has written.
    fn used_blobs(&self, index: &Index) -> Result<[HashSet<Id>; 2], Error> {
        let (snapshots, damaged) = self.snapshots()?;
        let mut lost: Vec<String> = damaged.iter().map(Id::short).collect();
        let mut used = [HashSet::new(), HashSet::new()];
        for snapshot in snapshots {
            let mut is_whole = true;
            let walked = index.walk(self, snapshot.tree, |kind: Kind, id| {
                is_whole &= !index.find(kind, id).is_empty();
                used[kind as usize].insert(id);
            });
            match walked {
                Err(error) if !error.is_damage() => return Err(error),
                Ok(()) if is_whole => {}
                _ => lost.push(snapshot.label()),
            }
        }
        if lost.is_empty() {
            Ok(used)
        } else {
            Err(Error::Lost(lost.join(", ")))
        }
    }

    fn delete(&self, lock: &Lock, folder: Folder, files: &[Id]) -> Result<(), Error> {
        files.chunks(DELETIONS_PER_CHECK).try_for_each(|batch| {
            lock.check()?;
            for_each(batch, |id| self.store.remove(&folder.path(*id)))
        })
    }
}

fn size(pack: &Pack) -> u64 {
    pack.blobs.iter().map(|blob| u64::from(blob.length)).sum()
}
