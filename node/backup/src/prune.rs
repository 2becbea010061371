//! Frees the space of data that no snapshot needs (BAK-15).

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::catalog::Inventory;
use crate::deletion::unless_unwritable;
use crate::error::if_intact;
use crate::index::Index;
use crate::lock::Lock;
use crate::pack::{Blob, INDEX_BLOBS, Kind, Pack, Packer};
use crate::parallel::{for_each, locked};
use crate::store::Folder;
use crate::{Error, Id, Progress, Repository, Snapshot};

/// A pack is rewritten once this many percent of it are unused.
const REPACK_PERCENT: u64 = 30;
/// Each backup adds an index file. They are merged once there are this many more than necessary.
const SPARE_INDEX_FILES: usize = 10;
/// The lock is checked once for this many deletions.
const DELETIONS_PER_CHECK: usize = 64;
/// On a target that is nearly full, packs are rewritten in batches, each of which makes room for the next.
const MAX_BATCHES: usize = 16;

/// What a prune cannot learn from the repository.
#[derive(Clone, Copy, Debug)]
pub struct PruneOptions {
    /// Whether the cluster knows of a lost backup in the target.
    pub has_lost: bool,
    /// Whether to free the data of deleted backups even then, although the lost one may share it.
    pub is_forced: bool,
}

/// Which unused data a prune frees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PruneScope {
    /// All of it.
    #[default]
    Unused,
    /// That of deleted backups.
    Deleted,
    /// None of it. Even a damaged file stays, because it may be an incomplete copy.
    Nothing,
}

/// The result of a prune.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The bytes by which the repository has shrunk.
    pub freed_bytes: u64,
    /// The size of the packs that remain.
    pub stored_bytes: u64,
    /// Why some packs that are mostly unused were not rewritten.
    pub unfinished: Option<Error>,
    /// The backups whose snapshot files are gone, and whose data is still kept.
    pub absent: Vec<Snapshot>,
    /// The backups that are gone with their data, although no user deleted them. Their copies remain.
    pub erased: Vec<Snapshot>,
    /// Lost backups limit this.
    pub scope: PruneScope,
    /// What to tell the user if the catalog lacks copies that cannot be written.
    pub catalog_warning: Option<String>,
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

/// How a batch has ended.
enum Batch {
    /// No pack is left to rewrite.
    Last,
    /// Its packs are rewritten, and there are more.
    Done,
    /// Not even one pack is within the limit.
    Empty,
    /// It did not fit into the target. A batch of this many bytes may.
    TooLarge(Error, u64),
}

impl Repository {
    /// Deletes unused packs, and rewrites those that are mostly unused. It deletes nothing if any snapshot is damaged.
    ///
    /// Nothing shows which data a lost backup needs, and its files may be returning. So while one is lost or erased,
    /// this deletes nothing unless it is forced.
    ///
    /// # Errors
    /// The repository is in use or damaged, or the target fails.
    pub fn prune(&self, options: PruneOptions, progress: Progress<'_>) -> Result<Pruned, Error> {
        let lock = self.lock(true)?;
        let total = || {
            Ok::<u64, Error>(
                self.store
                    .list(Folder::Data)?
                    .iter()
                    .fold(0, |sum, (_, size)| sum.saturating_add(*size)),
            )
        };
        let (before, mut limit, mut unfinished) = (total()?, u64::MAX, None);
        let (mut absent, mut erased) = (Vec::new(), Vec::new());
        let mut scope = PruneScope::Unused;
        for batch in 0..MAX_BATCHES {
            let (mut inventory, index) = self.inventory()?;
            // Later batches also see the backups that the first has given up.
            if batch == 0 && (options.has_lost || !inventory.erased.is_empty()) {
                scope = match options.is_forced {
                    true => PruneScope::Deleted,
                    false => PruneScope::Nothing,
                };
            }
            if scope != PruneScope::Nothing {
                self.expire_absent(&mut inventory)?;
            }
            absent = inventory.recoverable().cloned().collect();
            erased.clone_from(&inventory.erased);
            match self.prune_batch(&lock, &inventory, index, scope, limit, progress)? {
                Batch::Last => {
                    unfinished = None;
                    break;
                }
                Batch::Done => limit = limit.saturating_add(limit / 2),
                Batch::Empty => break,
                Batch::TooLarge(error, bytes) => (unfinished, limit) = (Some(error), bytes),
            }
        }
        let snapshots = self.snapshots()?.0;
        if scope != PruneScope::Nothing {
            self.remove_obsolete_records(&snapshots)?;
        }
        let catalog_warning = self.complete_catalog(&snapshots)?;
        let stored_bytes = total()?;
        Ok(Pruned {
            freed_bytes: before.saturating_sub(stored_bytes),
            stored_bytes,
            unfinished,
            absent,
            erased,
            scope,
            catalog_warning,
        })
    }

    /// Deletes the unused packs, and copies at most `limit` bytes out of the emptiest other ones.
    fn prune_batch(
        &self,
        lock: &Lock,
        inventory: &Inventory,
        mut index: Index,
        scope: PruneScope,
        limit: u64,
        progress: Progress<'_>,
    ) -> Result<Batch, Error> {
        let used = self.used_blobs(inventory, &index)?;
        let has_snapshot = |blob: &Blob| used[blob.kind as usize].contains(&blob.id);
        let mut spared_blobs = self.orphaned_blobs(inventory, &index)?;
        let is_limited = scope == PruneScope::Deleted;
        if is_limited {
            let deletable = self.deleted_data(inventory, &index)?;
            let all = index.blobs.iter().map(|(blob, _)| blob);
            let unused = all.filter(|blob| !has_snapshot(blob)).map(key);
            spared_blobs.extend(unused.filter(|key| !deletable.contains(key)));
        }
        let spared = spared_packs(&index, &spared_blobs, is_limited);
        let is_used = |blob: &Blob| has_snapshot(blob) || spared_blobs.contains(&key(blob));
        let mut spare = index.remove_unlisted();
        spare.retain(has_snapshot);
        if spare
            .iter()
            .any(|blob| index.find(blob.kind, blob.id).is_empty())
        {
            let mut files = index.damage();
            files.extend(index.suspect.keys().map(|id| Folder::Data.path(*id)));
            if files.is_empty() {
                files.push("index/".into());
            }
            return Err(Error::NeedsRepair(files));
        }
        // Only here, so that the damage above is still reported.
        if scope == PruneScope::Nothing {
            return Ok(Batch::Last);
        }
        // An unlisted pack may have the only good copy of a blob. Only a damaged index file may know what some of them have.
        let doubtful = [Kind::Data, Kind::Tree].map(|kind| match index.damaged_files.is_empty() {
            true => spare
                .iter()
                .filter(|blob| blob.kind == kind)
                .map(|blob| blob.id)
                .collect(),
            false => used[kind as usize].clone(),
        });
        self.check_readable(&index, doubtful, progress)?;
        self.store.clean();
        // Otherwise one that remains in a pack would be found again.
        for_each(&inventory.expired, |tree| {
            unless_unwritable(self.record_deletion(*tree))
        })?;
        self.delete(lock, Folder::Catalog, &inventory.obsolete)?;
        // These go first, which makes room on a full target.
        let unlisted = index.sizes.keys().filter(|id| !spared.contains(id));
        self.delete(lock, Folder::Data, &Vec::from_iter(unlisted.copied()))?;

        let Plan {
            mut kept,
            mut repacked,
            unneeded,
            verified,
        } = self.plan(&index, &is_used, progress)?;
        let needed_bytes = |pack: &Pack| -> u64 {
            let needed = pack
                .blobs
                .iter()
                .filter(|blob| is_used(blob) && !verified.contains(&key(blob)));
            needed.map(|blob| u64::from(blob.length)).sum()
        };
        repacked.sort_by_cached_key(needed_bytes);
        let sums = Vec::from_iter(
            repacked
                .iter()
                .scan(0, |sum, pack| {
                    *sum += needed_bytes(pack);
                    Some(*sum)
                })
                .take_while(|sum| *sum <= limit),
        );
        let batch = match (sums.len() == repacked.len(), sums.is_empty()) {
            (true, _) => Batch::Last,
            (false, true) => Batch::Empty,
            (false, false) => Batch::Done,
        };
        kept.extend(repacked.split_off(sums.len()));

        let packer = Packer::tentative(self);
        let replaced = self
            .repack(&repacked, &packer, &is_used, verified, progress)
            .and_then(|()| {
                let new = packer.take_unindexed();
                self.write_index(lock, &index, &[&kept, &new], &unneeded)
            });
        let (batch, mut deleted) = match replaced {
            Ok(true) => (batch, Vec::from_iter(repacked.iter().map(|pack| pack.id))),
            Ok(false) => return Ok(batch),
            Err(error) => {
                // Otherwise a prune that fails would leave the target fuller than it was.
                let cleaned = self.delete_if(lock, Folder::Data, |id| packer.has_attempted(id));
                let Some(attempted) = sums.last().filter(|_| error.is_unwritable()) else {
                    return Err(error);
                };
                cleaned?;
                let fitted = Some(packer.stored_bytes()).filter(|bytes| *bytes > 0);
                let batch = Batch::TooLarge(error, fitted.unwrap_or(attempted / 2) / 2);
                if !self.write_index(lock, &index, &[&kept, &repacked], &unneeded)? {
                    return Ok(batch);
                }
                (batch, Vec::new())
            }
        };
        self.delete(
            lock,
            Folder::Index,
            &[index.files, index.damaged_files].concat(),
        )?;
        deleted.extend(unneeded);
        self.delete(lock, Folder::Data, &deleted).map(|()| batch)
    }

    /// Writes an index of `packs` beside the `old` one, completely or not at all. Returns false if the old one will do.
    fn write_index(
        &self,
        lock: &Lock,
        old: &Index,
        packs: &[&[Pack]],
        unneeded: &[Id],
    ) -> Result<bool, Error> {
        let packs = || packs.iter().copied().flatten();
        let is_tidy = HashSet::<&Id>::from_iter(packs().map(|pack| &pack.id))
            == HashSet::from_iter(&old.packs)
            && old.missing.is_empty()
            && old.quarantined.is_empty()
            && old.damaged_files.is_empty()
            && old.files.len() <= old.blobs.len() / INDEX_BLOBS + SPARE_INDEX_FILES;
        if is_tidy {
            return Ok(false);
        }
        let write = || {
            let packer = Packer::new(self);
            let written = packs()
                .try_for_each(|pack| packer.list(pack.clone()))
                .and_then(|()| packer.flush());
            // What cannot be deleted goes with the next index.
            written.inspect_err(|_| {
                let old = HashSet::<&Id>::from_iter(old.files.iter().chain(&old.damaged_files));
                drop(self.delete_if(lock, Folder::Index, |id| !old.contains(id)));
            })
        };
        match write() {
            // Not even the index fits. The old one may name missing packs, as long as no snapshot needs them.
            Err(error) if error.is_unwritable() && !unneeded.is_empty() => self
                .delete(lock, Folder::Data, unneeded)
                .and_then(|()| write()),
            written => written,
        }
        .map(|()| true)
    }

    fn check_readable(
        &self,
        index: &Index,
        blobs: [HashSet<Id>; 2],
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        let done = AtomicU64::new(0);
        for (kind, ids) in [Kind::Data, Kind::Tree].into_iter().zip(blobs) {
            let unreadable = index.read_all(self, kind, Vec::from_iter(ids), |_, plain| {
                progress(done.fetch_add(plain.len() as u64, Ordering::Relaxed), 0);
                Ok(())
            })?;
            if !unreadable.blobs.is_empty() {
                return Err(self.found_damaged(&index.by_pack(), &unreadable.packs));
            }
        }
        Ok(())
    }

    fn found_damaged(&self, packs: &[Pack], damaged: &HashSet<Id>) -> Error {
        // If this fails, the repair that the error asks for does it.
        let _ = self.quarantine(
            packs
                .iter()
                .filter(|pack| damaged.contains(&pack.id))
                .cloned(),
        );
        Error::NeedsRepair(damaged.iter().map(|id| Folder::Data.path(*id)).collect())
    }

    fn delete_if(
        &self,
        lock: &Lock,
        folder: Folder,
        is_selected: impl Fn(&Id) -> bool,
    ) -> Result<(), Error> {
        let files = self.ids(folder)?.into_iter().filter(is_selected);
        self.delete(lock, folder, &Vec::from_iter(files))
    }

    fn plan(
        &self,
        index: &Index,
        is_used: &(impl Fn(&Blob) -> bool + Sync),
        progress: Progress<'_>,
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
        let (total, done) = (candidates.iter().map(size).sum(), AtomicU64::new(0));
        for_each(candidates, |pack| {
            let lost = self.copy_blobs(&pack, &unused_packer, is_used, |_| false)?;
            progress(done.fetch_add(size(&pack), Ordering::Relaxed), total);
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
        let lost: HashSet<Id> = locked(&damaged)
            .iter()
            .filter(|(blob, _)| !locked(&safe).contains(blob))
            .map(|(_, pack)| *pack)
            .collect();
        match lost.is_empty() {
            true => packer.flush(),
            false => Err(self.found_damaged(packs, &lost)),
        }
    }

    /// The blobs of each kind that snapshots need, including the snapshots that restic has written.
    fn used_blobs(&self, inventory: &Inventory, index: &Index) -> Result<[HashSet<Id>; 2], Error> {
        let mut files = inventory.damage();
        if inventory.snapshots.is_empty() {
            // A copy of the repository that has only begun lacks these too.
            files.extend(crate::keys::load(&*self.store)?.damage());
        }
        if !files.is_empty() {
            return Err(Error::NeedsRepair(files));
        }
        let mut lost: Vec<String> = inventory.unreadable.iter().map(Id::short).collect();
        let mut used = [HashSet::new(), HashSet::new()];
        for snapshot in inventory.snapshots.iter().chain(&inventory.absent) {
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
            Err(Error::Lost(lost))
        }
    }

    /// The blobs of the backups without a snapshot or a copy. Such a backup may only have been interrupted, so it is no damage if the
    /// index lacks its packs.
    fn orphaned_blobs(&self, inventory: &Inventory, index: &Index) -> Result<HashSet<Key>, Error> {
        let mut blobs = HashSet::new();
        let mut unreadable = inventory.orphans.unreadable.clone();
        for backup in &inventory.orphans.backups {
            let walked = index.walk(self, backup.tree, |kind, id| blobs.extend([(kind, id)]));
            unreadable.extend(if_intact(walked)?.is_none().then_some(backup.tree));
        }
        if !unreadable.is_empty() {
            return Err(Error::NeedsRepair(index.packs_of(&unreadable)));
        }
        Ok(blobs)
    }

    /// The data blobs of the backups that were deleted or given up. Their trees must stay, because a later batch or prune may need
    /// them to find the rest.
    fn deleted_data(&self, inventory: &Inventory, index: &Index) -> Result<HashSet<Key>, Error> {
        let mut blobs = HashSet::new();
        for tree in self.deleted_trees()?.iter().chain(&inventory.expired) {
            if_intact(index.walk(self, *tree, |kind, id| blobs.extend([(kind, id)])))?;
        }
        blobs.retain(|(kind, _)| *kind == Kind::Data);
        Ok(blobs)
    }

    fn delete(&self, lock: &Lock, folder: Folder, files: &[Id]) -> Result<(), Error> {
        files.chunks(DELETIONS_PER_CHECK).try_for_each(|batch| {
            lock.check()?;
            for_each(batch, |id| self.store.remove(&folder.path(*id)))
        })
    }
}

/// The packs that are listed or have any of `blobs`, and optionally those without a readable header, such as incomplete copies.
fn spared_packs(index: &Index, blobs: &HashSet<Key>, spares_unreadable: bool) -> HashSet<Id> {
    let copies = blobs.iter().flat_map(|(kind, id)| index.find(*kind, *id));
    let places = copies
        .map(|(_, pack)| *pack as usize)
        .chain(0..index.listed);
    let mut spared = HashSet::from_iter(places.map(|place| index.packs[place]));
    if spares_unreadable {
        let readable = HashSet::<&Id>::from_iter(&index.packs);
        spared.extend(index.sizes.keys().filter(|id| !readable.contains(id)));
    }
    spared
}

fn size(pack: &Pack) -> u64 {
    pack.blobs.iter().map(|blob| u64::from(blob.length)).sum()
}
