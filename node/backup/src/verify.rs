//! Checks every file that a restore with only the password needs, and takes damaged packs out of use (BAK-14).

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::catalog::Inventory;
use crate::error::if_intact;
use crate::index::Index;
use crate::pack::{Blob, Kind, Pack, Packer};
use crate::parallel::{for_each, locked};
use crate::repository::CONFIG;
use crate::store::Folder;
use crate::{Error, Id, Progress, Repository, Snapshot, keys};

/// The result of a verification or a repair.
#[derive(Debug, Default)]
pub struct Verified {
    /// The number of snapshots that were selected.
    pub selected: usize,
    /// The size of their distinct chunks.
    pub read_bytes: u64,
    /// The backups that cannot be restored. If a selected one is among them, so are the others that need the same data.
    pub affected: Vec<String>,
    /// The files that need a repair. A folder stands for missing files whose names are unknown.
    pub bad_files: Vec<String>,
    /// The missing or damaged packs. They matter only to the `affected` backups.
    pub bad_packs: Vec<String>,
    /// The selected backups whose snapshot files are gone, perhaps on purpose. They were not read.
    pub absent: Vec<Snapshot>,
    /// The selected backups that are gone with their data, although Godwit did not delete them.
    pub erased: Vec<Snapshot>,
    /// What to tell the user if the catalog lacks copies that cannot be written.
    pub catalog_warning: Option<String>,
    /// The unreadable packs that a repair has given up, although they may have the tree of a lost backup.
    pub abandoned: Vec<String>,
    /// The files that a repair has rebuilt or removed.
    pub repaired: Vec<String>,
}

/// What reading the packs has shown.
pub(crate) struct Scan {
    pub(crate) index: Index,
    /// In the order of the index.
    pub(crate) packs: Vec<Pack>,
    /// The blobs that the selected snapshots need.
    pub(crate) wanted: HashSet<(Kind, Id)>,
    /// The damaged packs, each with its damaged blobs.
    pub(crate) damaged: HashMap<Id, HashSet<Id>>,
}

impl Scan {
    /// Reads the packs of the `selected` snapshots. With `reads_all` it also reads the unused ones, which a backup could reuse.
    pub(crate) fn run(
        repository: &Repository,
        index: Index,
        selected: &[&Snapshot],
        reads_all: bool,
        progress: Progress<'_>,
    ) -> Result<Self, Error> {
        let mut wanted = HashSet::new();
        for snapshot in selected {
            // A damaged tree is found again below.
            if_intact(index.walk(repository, snapshot.tree, |kind, id| {
                wanted.extend([(kind, id)]);
            }))?;
        }
        let mut scan = Self {
            packs: index.by_pack(),
            index,
            wanted,
            damaged: HashMap::new(),
        };
        let is_wanted = |blob: &Blob| reads_all || scan.wanted.contains(&(blob.kind, blob.id));
        let listed = scan.packs[..scan.index.listed]
            .iter()
            .filter(|pack| pack.blobs.iter().any(is_wanted));
        scan.damaged = repository.check_packs(listed.collect(), progress)?;
        let damaged = repository.check_packs(scan.needed_unlisted().collect(), progress)?;
        scan.damaged.extend(damaged);
        Ok(scan)
    }

    /// The place of the first pack that has the blob and is not known to have damaged it.
    fn source(&self, kind: Kind, id: Id) -> Option<usize> {
        let mut copies = self
            .index
            .find(kind, id)
            .iter()
            .map(|(_, pack)| *pack as usize);
        copies.find(|pack| {
            self.damaged
                .get(&self.index.packs[*pack])
                .is_none_or(|blobs| !blobs.contains(&id))
        })
    }

    /// Whether a wanted blob is only in packs that the index does not list.
    pub(crate) fn is_unlisted(&self, blob: &Blob) -> bool {
        self.wanted.contains(&(blob.kind, blob.id))
            && self
                .source(blob.kind, blob.id)
                .is_some_and(|pack| pack >= self.index.listed)
    }

    /// The packs that the index should list and does not.
    pub(crate) fn needed_unlisted(&self) -> impl Iterator<Item = &Pack> {
        self.packs[self.index.listed..]
            .iter()
            .filter(|pack| pack.blobs.iter().any(|blob| self.is_unlisted(blob)))
    }

    fn damaged_listed(&self) -> impl Iterator<Item = &Pack> {
        self.packs[..self.index.listed]
            .iter()
            .filter(|pack| self.damaged.contains_key(&pack.id))
    }

    /// Quarantines the damaged packs, and copies their good blobs. Their files stay.
    pub(crate) fn isolate(&self, repository: &Repository) -> Result<(), Error> {
        repository.quarantine(self.damaged_listed().cloned())?;
        let packer = Packer::new(repository);
        for pack in self.damaged_listed() {
            repository.copy_blobs(pack, &packer, |_| true, |_| true)?;
        }
        packer.flush()
    }

    /// Removes packs from the index files, if the target allows it. restic and older versions know no quarantine.
    pub(crate) fn unlist(
        &self,
        repository: &Repository,
        others: &HashSet<Id>,
    ) -> Result<(), Error> {
        let mut packs = others.clone();
        packs.extend(self.damaged_listed().map(|pack| pack.id));
        if packs.is_empty() {
            return Ok(());
        }
        match repository.check_deletable() {
            Err(Error::CannotDelete(_)) => Ok(()),
            checked => checked.and_then(|()| {
                self.index
                    .drop_packs(repository, |pack| packs.contains(&pack.id))
            }),
        }
    }

    /// The result, without the files that need a repair.
    pub(crate) fn result(
        &self,
        repository: &Repository,
        inventory: &Inventory,
        selected: usize,
    ) -> Result<Verified, Error> {
        let has_loss = self
            .wanted
            .iter()
            .any(|(kind, id)| self.source(*kind, *id).is_none());
        let mut affected = Vec::new();
        for snapshot in inventory.snapshots.iter().filter(|_| has_loss) {
            let mut is_whole = true;
            let walked = self.index.walk(repository, snapshot.tree, |kind, id| {
                is_whole &= self.source(kind, id).is_some();
            });
            if if_intact(walked)?.is_none() || !is_whole {
                affected.push(snapshot.label());
            }
        }
        affected.extend(inventory.unreadable.iter().map(Id::short));
        let mut bad_packs = Vec::from_iter(
            self.damaged
                .keys()
                .chain(&self.index.missing)
                .map(|id| Folder::Data.path(*id)),
        );
        bad_packs.sort();
        bad_packs.dedup();
        let data = self
            .wanted
            .iter()
            .filter_map(|(_, id)| self.index.find(Kind::Data, *id).first());
        Ok(Verified {
            selected,
            read_bytes: data.map(|(blob, _)| blob.plain_bytes()).sum(),
            affected,
            bad_packs,
            ..Verified::default()
        })
    }
}

impl Repository {
    /// Reads all data of the snapshots for which `is_selected` returns true, and all files that are not packs.
    ///
    /// # Errors
    /// The repository is being pruned, or the target fails.
    pub fn verify(
        &self,
        is_selected: impl Fn(&Snapshot) -> bool,
        progress: Progress<'_>,
    ) -> Result<Verified, Error> {
        let lock = self.lock_if_writable()?;
        let (inventory, index) = self.inventory()?;
        let selected = Vec::from_iter(
            inventory
                .snapshots
                .iter()
                .filter(|snapshot| is_selected(snapshot)),
        );
        let reads_all = selected.len() == inventory.snapshots.len();
        let scan = Scan::run(self, index, &selected, reads_all, progress)?;
        let mut verified = scan.result(self, &inventory, selected.len())?;
        let absent = inventory.recoverable().filter(|copy| is_selected(copy));
        verified.absent = absent.cloned().collect();
        let erased = inventory.erased.iter().filter(|copy| is_selected(copy));
        verified.erased = erased.cloned().collect();
        if lock.is_none() && !verified.bad_packs.is_empty() {
            // A prune deletes index files before packs.
            let files: HashMap<Id, u64> = self.store.list(Folder::Index)?.into_iter().collect();
            if !scan.index.files.iter().all(|id| files.contains_key(id)) {
                return Err(Error::Locked("a prune".into()));
            }
        }
        let files = &mut verified.bad_files;
        files.extend((!self.has_config).then(|| CONFIG.into()));
        files.extend(keys::load(&*self.store)?.damage());
        files.extend(scan.index.damage());
        if scan.index.damaged_files.is_empty() && scan.needed_unlisted().next().is_some() {
            files.push("index/".into());
        }
        files.extend(inventory.damage());
        if reads_all && verified.affected.is_empty() {
            files.extend(scan.index.packs_of(&inventory.orphans.unreadable));
        }
        files.extend(self.damaged_locks()?.into_iter().map(|(path, _)| path));
        // A restore or a prune leaves a quarantined pack in the index, where restic could choose it over a good copy.
        let mut replaced = scan.index.quarantined.clone();
        for pack in scan.needed_unlisted() {
            replaced.remove(&pack.id);
        }
        // A failure to write must not hide what was found. The repair will meet it again, and report it.
        if lock.is_none()
            || scan
                .isolate(self)
                .and_then(|()| scan.unlist(self, &replaced))
                .is_err()
        {
            files.extend(scan.damaged_listed().map(|pack| Folder::Data.path(pack.id)));
        }
        // Also without a lock, because a result without the warning clears the problem.
        match self.complete_catalog(&inventory.snapshots) {
            Ok(warning) => verified.catalog_warning = warning,
            Err(_) => files.push("catalog/".into()),
        }
        Ok(verified)
    }

    /// Reads every byte of `packs`, and returns the damaged ones with their damaged blobs.
    fn check_packs(
        &self,
        packs: Vec<&Pack>,
        progress: Progress<'_>,
    ) -> Result<HashMap<Id, HashSet<Id>>, Error> {
        let size = |pack: &Pack| pack.blobs.iter().map(Blob::plain_bytes).sum::<u64>();
        let (total, done) = (packs.iter().copied().map(size).sum(), AtomicU64::new(0));
        let damaged = Mutex::new(HashMap::new());
        for_each(packs, |pack| {
            let bytes = self.read_blobs(pack.id, &pack.blobs, None)?;
            let is_bad = |blob: &&Blob| {
                blob.slice(&bytes, 0)
                    .and_then(|sealed| self.decode(blob, sealed))
                    .is_none()
            };
            let bad: HashSet<Id> = pack
                .blobs
                .iter()
                .filter(is_bad)
                .map(|blob| blob.id)
                .collect();
            if !bad.is_empty() || self.decode_header(&bytes, bytes.len() as u64).is_none() {
                locked(&damaged).insert(pack.id, bad);
            }
            progress(done.fetch_add(size(pack), Ordering::Relaxed), total);
            Ok(())
        })?;
        Ok(std::mem::take(&mut *locked(&damaged)))
    }
}
