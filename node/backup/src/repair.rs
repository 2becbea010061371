//! Rebuilds what the other files determine (BAK-34). It deletes no pack and no snapshot, so backups can run meanwhile.

use std::collections::HashSet;

use crate::index::{Index, IndexFile};
use crate::orphans::{UNKNOWN_VM, while_unreadable};
use crate::pack::Packer;
use crate::parallel::for_each;
use crate::repository::{CONFIG, config};
use crate::store::Folder;
use crate::verify::Scan;
use crate::{Error, Id, Progress, Repository, Snapshot, Verified, keys};

impl Repository {
    /// Verifies and repairs everything but the key files. A new config file gets `id`.
    ///
    /// # Errors
    /// The repository is being pruned, or the target fails.
    pub fn repair(&mut self, id: Id, progress: Progress<'_>) -> Result<Verified, Error> {
        let mut repaired = Vec::new();
        if !self.has_config {
            self.replace_config(id)?;
            repaired.push(CONFIG.into());
        }
        let mut bad_files = keys::load(&*self.store)?.damage();
        // What the target does not let go of must not hold up the rest.
        let mut remove = |path: String, repaired: &mut Vec<String>| match self.store.remove(&path) {
            Err(error) if error.is_unwritable() => {
                bad_files.push(path);
                Ok(())
            }
            removed => removed.map(|()| repaired.push(path)),
        };
        for (path, error) in self.damaged_locks()? {
            if error.is_denied() {
                return Err(error);
            }
            remove(path, &mut repaired)?;
        }
        let lock = self.lock(false)?;
        let (mut inventory, index) = self.inventory()?;
        if inventory.recoverable().next().is_some() {
            // A later loss gets the whole period. A target that rejects this also rejects prunes.
            match self.remove_if_exists(crate::absent::ABSENT) {
                Err(error) if error.is_unwritable() => {}
                removed => removed?,
            }
        }
        inventory.count_absent_as_lost();
        for id in &inventory.only_in_catalog {
            self.copy_snapshot(*id, Folder::Catalog, Folder::Snapshots)?;
        }
        // The others stay absent, because they would lack their name even after its pack has returned.
        let has_name = |one: &mut Snapshot| one.hostname != UNKNOWN_VM;
        for snapshot in inventory.orphans.backups.extract_if(.., has_name) {
            lock.check()?;
            self.save_snapshot(&snapshot)?;
            inventory.unreadable.retain(|id| *id != snapshot.id);
            repaired.push(Folder::Snapshots.path(snapshot.id));
            inventory.snapshots.push(snapshot);
        }
        let mut remaining = Vec::new();
        match inventory.snapshots.is_empty() {
            true => remaining.extend(inventory.damage()),
            false => repaired.extend(inventory.damage()),
        }
        let catalog_warning = self.complete_catalog(&inventory.snapshots)?;

        let scan = Scan::run(
            self,
            index,
            &Vec::from_iter(&inventory.snapshots),
            true,
            progress,
        )?;
        let mut verified = scan.result(self, &inventory, inventory.snapshots.len())?;
        lock.check()?;
        scan.isolate(self)?;
        if self.relist(&scan)? && scan.index.damaged_files.is_empty() {
            repaired.push("index/".into());
        }
        lock.check()?;
        // While a backup is damaged, a pack that returns or an index file that becomes readable may still save it.
        let is_whole = verified.affected.is_empty();
        if is_whole {
            let packs = self.abandon_trees(&scan.index, &inventory.orphans.unreadable)?;
            verified.bad_packs.retain(|pack| !packs.contains(pack));
            verified.abandoned = packs;
        }
        let missing = scan.index.missing.iter().filter(|_| is_whole);
        scan.unlist(
            self,
            &HashSet::from_iter(missing.chain(&scan.index.quarantined).copied()),
        )?;
        for id in &scan.index.damaged_files {
            match self.load::<IndexFile>(Folder::Index, *id) {
                Ok(_) => {}
                Err(Error::Unreadable(cause)) if !is_whole || cause.is_unwritable() => {
                    remaining.push(Folder::Index.path(*id));
                }
                Err(error) if error.is_damage() => remove(Folder::Index.path(*id), &mut repaired)?,
                Err(error) => return Err(error),
            }
        }
        bad_files.extend(remaining);
        Ok(Verified {
            bad_files,
            absent: inventory.orphans.backups,
            erased: inventory.erased,
            catalog_warning,
            repaired,
            ..verified
        })
    }

    fn replace_config(&mut self, id: Id) -> Result<(), Error> {
        if let Err(error) = self.read(CONFIG, None)
            && error.is_denied()
        {
            return Err(error);
        }
        let sealed = config(&self.key, id);
        // A directory never overwrites this file, and a bucket may never delete it.
        if self.store.put(CONFIG, &sealed).is_err() {
            self.store.remove(CONFIG)?;
            self.store.put(CONFIG, &sealed)?;
        }
        self.has_config = true;
        Ok(())
    }

    /// Adds the blobs that snapshots need to the index. Returns whether it lacked any.
    fn relist(&self, scan: &Scan) -> Result<bool, Error> {
        let (packer, packs) = (Packer::new(self), Vec::from_iter(scan.needed_unlisted()));
        for pack in packs.iter().copied() {
            let known = scan.damaged.get(&pack.id);
            if known.is_none() && !scan.index.suspect.contains_key(&pack.id) {
                packer.list(pack.clone())?;
                continue;
            }
            let lost = self.copy_blobs(pack, &packer, |blob| scan.is_unlisted(blob), |_| true)?;
            if lost
                .iter()
                .any(|blob| known.is_none_or(|known| !known.contains(&blob.id)))
            {
                packer.flush()?;
                return Err(Error::Damaged(Folder::Data.path(pack.id)));
            }
        }
        packer.flush().map(|()| !packs.is_empty())
    }

    /// Lets prunes proceed although `trees`, which no snapshot needs, cannot be read. Returns their packs.
    fn abandon_trees(&self, index: &Index, trees: &[Id]) -> Result<Vec<String>, Error> {
        let packs = index.packs_of(trees);
        for path in &packs {
            if let Err(error) = self.read(path, Some(0..1))
                && error.is_denied()
            {
                return Err(error);
            }
        }
        for_each(trees, |tree| self.record_deletion(while_unreadable(*tree))).map(|()| packs)
    }
}
