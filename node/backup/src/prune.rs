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

type Key = (Kind, Id);

const fn key(blob: &Blob) -> Key {
    (blob.kind, blob.id)
}

/// What becomes of each pack.
#[derive(Default)]
struct Plan {
    kept: Vec<Pack>,
    /// Their used blobs are copied to new packs first.
    repacked: Vec<Pack>,
    /// No snapshot needs these, even with the old index.
    unneeded: Vec<Id>,
    /// The blobs that were found intact in a pack that is kept.
    verified: HashSet<Key>,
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

        // These go first, which makes room on a full target.
        let indexed: HashSet<Id> = index.packs.iter().copied().collect();
        let unindexed = files
            .iter()
            .map(|(id, _)| *id)
            .filter(|id| !indexed.contains(id));
        self.delete(&lock, Folder::Data, &Vec::from_iter(unindexed))?;

        let Plan {
            mut kept,
            repacked,
            unneeded,
            verified,
        } = self.plan(&index, &is_used)?;
        let is_tidy = kept.len() == index.packs.len()
            && index.missing.is_empty()
            && index.damaged_files.is_empty()
            && index.files.len() <= index.blobs.len() / INDEX_BLOBS + SPARE_INDEX_FILES;
        if !is_tidy {
            let packer = Packer::tentative(self);
            let copied = self.repack(&repacked, &packer, &is_used, verified, progress);
            let new = packer.take_unindexed();
            let ids = |packs: &[Pack]| Vec::from_iter(packs.iter().map(|pack| pack.id));
            let mut replaced = Vec::new();
            match copied {
                Ok(()) => {
                    kept.extend(new);
                    replaced = ids(&repacked);
                }
                Err(error) => {
                    // Otherwise a prune that fails would leave the target fuller than it was.
                    let deleted = self.delete(&lock, Folder::Data, &ids(&new));
                    if !error.is_unwritable() {
                        return Err(error);
                    }
                    deleted?;
                    kept.extend(repacked);
                }
            }
            let write_index = || {
                let packer = Packer::new(self);
                kept.iter().try_for_each(|pack| packer.list(pack.clone()))?;
                packer.flush()
            };
            match write_index() {
                // Not even the index fits. The old one may name missing packs, as long as no snapshot needs them.
                Err(error) if error.is_unwritable() => {
                    self.delete(&lock, Folder::Data, &unneeded)?;
                    write_index()?;
                }
                written => {
                    written?;
                    replaced.extend(unneeded);
                }
            }
            self.delete(
                &lock,
                Folder::Index,
                &[index.files, index.damaged_files].concat(),
            )?;
            self.delete(&lock, Folder::Data, &replaced)?;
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

    fn plan(
        &self,
        index: &Index,
        is_used: &(impl Fn(&Blob) -> bool + Sync),
    ) -> Result<Plan, Error> {
        let (mut plan, mut candidates, mut claimed) = (Plan::default(), Vec::new(), HashSet::new());
        for pack in index.by_pack() {
            let used = || pack.blobs.iter().filter(|blob| is_used(blob));
            let used_bytes: u64 = used().map(|blob| u64::from(blob.length)).sum();
            let is_dense = (size(&pack) - used_bytes) * 100 < size(&pack) * REPACK_PERCENT;
            // Concurrent backups store a blob twice.
            if is_dense && used().all(|blob| index.find(blob.kind, blob.id).len() == 1) {
                plan.kept.push(pack);
            } else if is_dense && used().all(|blob| !claimed.contains(&key(blob))) {
                claimed.extend(used().map(key));
                candidates.push(pack);
            } else {
                plan.repacked.push(pack);
            }
        }
        // Only reading tells whether a pack can stand in for the other copies.
        let (plan, unused_packer) = (Mutex::new(plan), Packer::tentative(self));
        for_each(candidates, |pack| {
            let lost = self.copy_blobs(&pack, &unused_packer, is_used, |_| false)?;
            let mut plan = locked(&plan);
            if lost.is_empty() {
                plan.verified
                    .extend(pack.blobs.iter().filter(|blob| is_used(blob)).map(key));
                plan.kept.push(pack);
            } else {
                plan.repacked.push(pack);
            }
            Ok(())
        })?;
        let mut plan = std::mem::take(&mut *locked(&plan));
        let is_needed = |blob: &Blob| is_used(blob) && !plan.verified.contains(&key(blob));
        let unneeded = plan
            .repacked
            .extract_if(.., |pack| !pack.blobs.iter().any(is_needed));
        plan.unneeded = unneeded.map(|pack| pack.id).collect();
        Ok(plan)
    }

    /// Makes one intact copy of each used blob of `packs` durable, unless it is among the `safe` ones.
    fn repack(
        &self,
        packs: &[Pack],
        packer: &Packer,
        is_used: &(impl Fn(&Blob) -> bool + Sync),
        safe: HashSet<Key>,
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        let (total, done) = (packs.iter().map(size).sum(), AtomicU64::new(0));
        let (safe, damaged) = (Mutex::new(safe), Mutex::new(Vec::new()));
        for_each(packs, |pack| {
            let lost = self.copy_blobs(pack, packer, is_used, |blob| {
                locked(&safe).insert(key(blob))
            })?;
            locked(&damaged).extend(lost.iter().map(|blob| (key(blob), pack.id)));
            progress(done.fetch_add(size(pack), Ordering::Relaxed), total);
            Ok(())
        })?;
        let lost = locked(&damaged)
            .iter()
            .find(|(blob, _)| !locked(&safe).contains(blob))
            .map(|(_, pack)| *pack);
        lost.map_or_else(
            || packer.flush(),
            |pack| Err(Error::Damaged(Folder::Data.path(pack))),
        )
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
