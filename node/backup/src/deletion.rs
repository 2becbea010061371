//! Deletes backups, and records that, so that a lost backup does not look like a deleted one (BAK-40).
//!
//! A record is an empty file with the name of the backup's tree. It needs no block on a full target.

use std::collections::{HashMap, HashSet};

use crate::error::if_intact;
use crate::index::Index;
use crate::parallel::for_each;
use crate::store::Folder;
use crate::{Error, Id, Repository, Snapshot};

/// The second is for a target that permits only restic's folders. restic and all versions of Godwit ignore an empty lock.
const RECORD_FOLDERS: [Folder; 2] = [Folder::Catalog, Folder::Locks];
/// The short IDs of the trees without a record that remained when the last snapshot was deleted.
pub(crate) const EMPTIED: &str = "catalog/emptied";

/// On a full target, a deletion frees two blocks, and the prune's lock needs one. A thousand of these fit in the other.
fn short_id(tree: Id) -> [u8; 4] {
    let [a, b, c, d, ..] = tree.prefix().to_be_bytes();
    [a, b, c, d]
}

impl Repository {
    /// Deletes a snapshot. [`Repository::prune`] frees its space. This needs no lock, so it works on a full target.
    ///
    /// # Errors
    /// The target fails.
    pub fn forget(&self, id: Id) -> Result<(), Error> {
        let snapshot = match self.snapshot(id) {
            Err(Error::Damaged(_) | Error::Unreadable(_)) => {
                let orphans = self.inventory()?.0.orphans;
                orphans.backups.into_iter().find(|one| one.id == id)
            }
            found => if_intact(found)?,
        };
        let tree = snapshot.map(|snapshot| snapshot.tree);
        let record = || tree.map_or(Ok(()), |tree| self.record_deletion(tree));
        // First, because a crash between the deletion and its record would look like a loss.
        unless_unwritable(record())?;
        let removed = self.remove_snapshot(id, tree);
        if removed.is_ok() {
            // A full target may take it only now, and another job may have removed it. Without it, the data is only kept longer.
            let _ = record();
        } else if let Ok(kept) = self.snapshot(id) {
            for folder in RECORD_FOLDERS {
                // Otherwise the next verification or prune does it.
                let _ = self.remove_if_exists(&folder.path(kept.tree));
            }
        }
        removed
    }

    fn remove_snapshot(&self, id: Id, tree: Option<Id>) -> Result<(), Error> {
        let (copies, listed) = (self.copies()?, self.ids(Folder::Snapshots)?);
        let is_recorded = listed.iter().eq([&id]) && self.record_emptied().is_ok();
        for copy in copies {
            // `restic tag` gives a snapshot a new name.
            let is_same = copy == id
                || !listed.contains(&copy)
                    && if_intact(self.snapshot_in(Folder::Catalog, copy))?
                        .is_some_and(|old| Some(old.tree) == tree);
            if is_same {
                self.store.remove(&Folder::Catalog.path(copy))?;
            }
        }
        self.store.remove(&Folder::Snapshots.path(id))?;
        // A verification may have copied it again. If one of these steps fails, the next prune reports a lost snapshot.
        let _ = self.store.remove(&Folder::Catalog.path(id));
        if !is_recorded && listed.contains(&id) && self.ids(Folder::Snapshots)?.is_empty() {
            let _ = self.record_emptied();
        }
        Ok(())
    }

    /// Lets prunes free the data of `tree` if it has neither a snapshot nor a copy.
    pub(crate) fn record_deletion(&self, tree: Id) -> Result<(), Error> {
        // Reads first, because a versioned bucket stores each write.
        let write = |folder: Folder| match self.store.get(&folder.path(tree), None) {
            Ok(content) if content.is_empty() => Ok(()),
            _ => self.store.put(&folder.path(tree), &[]),
        };
        let [usual, fallback] = RECORD_FOLDERS;
        match write(usual) {
            Err(error) if error.is_unwritable() => write(fallback),
            written => written,
        }
    }

    fn records(&self) -> Result<Vec<(Folder, Id)>, Error> {
        let mut records = Vec::new();
        for folder in RECORD_FOLDERS {
            let files = self.store.list(folder)?.into_iter();
            records.extend(files.filter_map(|(id, size)| (size == 0).then_some((folder, id))));
        }
        Ok(records)
    }

    pub(crate) fn deleted_trees(&self) -> Result<HashSet<Id>, Error> {
        Ok(self.records()?.into_iter().map(|(_, tree)| tree).collect())
    }

    /// Removes the records of pruned trees. This needs the exclusive lock.
    pub(crate) fn remove_obsolete_records(&self, snapshots: &[Snapshot]) -> Result<(), Error> {
        if self.read(EMPTIED, None).is_ok()
            && (!snapshots.is_empty() || self.store.list(Folder::Data)?.is_empty())
        {
            // If it stays, it applies to no later backup.
            let _ = self.store.remove(EMPTIED);
        }
        let records = self.records()?;
        if records.is_empty() {
            return Ok(());
        }
        let stored: HashSet<Id> = Index::load(self, false)?.trees().collect();
        let pruned = records.iter().filter(|(_, tree)| !stored.contains(tree));
        for_each(pruned, |(folder, tree)| {
            unless_unwritable(self.store.remove(&folder.path(*tree)))
        })
    }

    /// Removes the records of the `snapshots` that still exist: their deletion has failed, or was undone.
    pub(crate) fn remove_records_of(&self, snapshots: &[Snapshot]) -> Result<(), Error> {
        let owners: HashMap<Id, Id> = snapshots.iter().map(|one| (one.tree, one.id)).collect();
        for_each(self.records()?, |(folder, tree)| {
            if let Some(&id) = owners.get(&tree)
                && self.snapshot(id).is_ok()
            {
                unless_unwritable(self.store.remove(&folder.path(tree)))?;
                // A deletion takes no lock, so it may have been in progress.
                if matches!(self.snapshot(id), Err(Error::Missing(_))) {
                    return unless_unwritable(self.record_deletion(tree));
                }
            }
            Ok(())
        })
    }

    /// Records that the lack of any snapshot is intended, although other programs have left trees.
    fn record_emptied(&self) -> Result<(), Error> {
        let index = Index::load(self, true)?.with_unlisted(self)?;
        let deleted = self.deleted_trees()?;
        let others = index.trees().filter(|tree| !deleted.contains(tree));
        let ids = Vec::from_iter(others.flat_map(short_id));
        match ids.is_empty() {
            true => Ok(()),
            false => self.store.put(EMPTIED, &self.key.seal(&ids)),
        }
    }

    /// Whether each of `trees` was deleted, or existed when the last snapshot was.
    pub(crate) fn precede_last_deletion(
        &self,
        mut trees: impl Iterator<Item = Id>,
    ) -> Result<bool, Error> {
        let ids = if_intact(self.read(EMPTIED, None))?
            .and_then(|sealed| self.key.open(&sealed))
            .unwrap_or_default();
        let others: HashSet<[u8; 4]> = ids.as_chunks().0.iter().copied().collect();
        let deleted = self.deleted_trees()?;
        Ok(trees.all(|tree| deleted.contains(&tree) || others.contains(&short_id(tree))))
    }
}

/// A full target must allow deletions and prunes, even if it takes no record.
pub(crate) fn unless_unwritable(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.is_unwritable() => Ok(()),
        result => result,
    }
}
