//! The catalog has a copy of each backup's snapshot file (BAK-33). Nothing in restic's format refers to that file, so its loss
//! would look like a deletion, and the next prune would complete it.

use std::collections::HashSet;
use std::sync::{Mutex, Once};
use std::time::Duration;

use crate::deletion::EMPTIED;
use crate::error::if_intact;
use crate::index::Index;
use crate::orphans::Orphans;
use crate::pack::Kind;
use crate::parallel::{for_each, locked};
use crate::store::Folder;
use crate::{Error, Id, Repository, Snapshot, keys};

/// How long a deletion usually needs at most between a copy and its snapshot. A slower one may be reported as a loss.
const DELETION_TIME: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 1 });

/// The snapshots that a repository should have.
#[derive(Default)]
pub(crate) struct Inventory {
    /// Those that can be read, if only from the catalog; oldest first.
    pub(crate) snapshots: Vec<Snapshot>,
    /// Those of them whose own file is damaged, or is missing with all the others.
    pub(crate) only_in_catalog: Vec<Id>,
    /// The copies of further snapshots, whose files another program may have deleted on purpose.
    pub(crate) absent: Vec<Snapshot>,
    /// Further backups, which have no copy either.
    pub(crate) orphans: Orphans,
    /// The trees of the backups that have been absent for long enough.
    pub(crate) expired: Vec<Id>,
    /// Those without a readable file.
    pub(crate) unreadable: Vec<Id>,
    /// Copies of snapshots that restic has renamed, and useless ones.
    pub(crate) obsolete: Vec<Id>,
    /// Copies of snapshots whose data is gone too: lost, or pruned by another program.
    pub(crate) erased: Vec<Snapshot>,
    /// Whether there are trees but no snapshots, and nothing shows that those were deleted.
    pub(crate) has_vanished: bool,
}

impl Inventory {
    /// The backups without a snapshot file that a repair brings back.
    pub(crate) fn recoverable(&self) -> impl Iterator<Item = &Snapshot> {
        self.absent.iter().chain(&self.orphans.backups)
    }

    pub(crate) fn count_absent_as_lost(&mut self) {
        self.only_in_catalog
            .extend(self.absent.iter().map(|copy| copy.id));
        self.snapshots.append(&mut self.absent);
        self.snapshots
            .sort_by_key(|snapshot| (snapshot.time, snapshot.id));
    }

    /// What a repair can rebuild.
    pub(crate) fn damage(&self) -> Vec<String> {
        let files = self
            .only_in_catalog
            .iter()
            .map(|id| Folder::Snapshots.path(*id));
        files
            .chain(self.has_vanished.then(|| "snapshots/".into()))
            .collect()
    }
}

/// What to tell the user if the catalog cannot be updated.
fn warning(error: &Error) -> String {
    let cause = match error {
        Error::Io { source, .. } => format!("{error}: {source}"),
        _ => error.to_string(),
    };
    let fix = match error.is_full() {
        true => "free up space on the target",
        false => "make the target's `catalog` folder writable",
    };
    format!(
        "the loss of a backup could go unnoticed: {}; {fix}, and run `godwit backup verify`",
        cause[..cause.floor_char_boundary(500)].replace(char::is_control, " ")
    )
}

impl Repository {
    pub(crate) fn ids(&self, folder: Folder) -> Result<HashSet<Id>, Error> {
        Ok(self
            .store
            .list(folder)?
            .into_iter()
            .map(|(id, _)| id)
            .collect())
    }

    /// The copies in the catalog. Its empty files record deletions.
    pub(crate) fn copies(&self) -> Result<HashSet<Id>, Error> {
        let files = self.store.list(Folder::Catalog)?.into_iter();
        Ok(files
            .filter_map(|(id, size)| (size > 0).then_some(id))
            .collect())
    }

    fn exists(&self, path: &str) -> Result<bool, Error> {
        match self.read(path, None) {
            Err(Error::Missing(_)) => Ok(false),
            found => if_intact(found).map(|_| true),
        }
    }

    /// Reads first, because a versioned bucket stores even the deletion of a file that does not exist.
    pub(crate) fn remove_if_exists(&self, path: &str) -> Result<(), Error> {
        match self.exists(path)? {
            true => self.store.remove(path),
            false => Ok(()),
        }
    }

    /// After another program's prune, the index agrees with the packs, and lacks the tree or some of its data.
    pub(crate) fn is_pruned(&self, index: &Index, tree: Id) -> Result<bool, Error> {
        if index.files.is_empty() && !index.sizes.is_empty() {
            return Ok(false);
        }
        if index.find(Kind::Tree, tree).is_empty() {
            return Ok(!index.missing_trees.contains(&tree));
        }
        let mut is_whole = true;
        let walked = index.walk(self, tree, |kind, id| {
            is_whole &= !index.find(kind, id).is_empty();
        });
        let agrees = index.missing.is_empty()
            && index.damaged_files.is_empty()
            && index.packs.len() == index.sizes.len();
        Ok(if_intact(walked)?.is_some() && !is_whole && agrees)
    }

    pub(crate) fn copy_snapshot(&self, id: Id, from: Folder, to: Folder) -> Result<(), Error> {
        let sealed = self.read(&from.path(id), None)?;
        match Id::of(&sealed) == id {
            true => self.store.put(&to.path(id), &sealed),
            false => Err(Error::Damaged(from.path(id))),
        }
    }

    /// Removes the snapshot of a backup that has failed. Unlike a deletion, this explains no loss of the other snapshots.
    pub(crate) fn withdraw(&self, id: Id) -> Result<(), Error> {
        let copy = Folder::Catalog.path(id);
        // The snapshot must go even if this fails, since its data may be incomplete.
        let _ = self.remove_if_exists(&copy);
        self.store.remove(&Folder::Snapshots.path(id))?;
        // A verification may have copied it again.
        self.remove_if_exists(&copy)
    }

    /// Adds a new backup to the catalog. Returns a warning if the target has never allowed a catalog.
    pub(crate) fn record_backup(&self, snapshot: &Snapshot) -> Result<Option<String>, Error> {
        let copied = self.add_to_catalog(snapshot);
        // Without the copy, no verification could report this loss later.
        if copied.is_err()
            && let Err(error) = self.snapshot(snapshot.id)
        {
            if error.is_damage() && !error.is_denied() {
                // The next verification reports a damaged file that stays.
                let _ = self.withdraw(snapshot.id);
            }
            return Err(Error::NotReadBack(error.into()));
        }
        let _ = self.remove_if_exists(EMPTIED);
        match copied {
            Ok(()) => Ok(None),
            Err(error) if self.permits_no_catalog(&error) => Ok(Some(warning(&error))),
            Err(error) => Err(Error::NotCataloged(error.into())),
        }
    }

    /// Permissions for only restic's folders were enough for earlier versions.
    fn permits_no_catalog(&self, error: &Error) -> bool {
        error.is_unwritable() && !error.is_full() && !self.has_catalog()
    }

    fn has_catalog(&self) -> bool {
        self.ids(Folder::Catalog).is_ok_and(|ids| !ids.is_empty())
            || [EMPTIED, keys::SEEN]
                .iter()
                .any(|path| self.read(path, None).is_ok())
    }

    /// The snapshots of restic are deleted only by restic.
    fn needs_copy(&self, snapshot: &Snapshot) -> bool {
        self.writes_catalog && snapshot.tags.iter().any(|tag| tag.starts_with("godwit-"))
    }

    fn add_to_catalog(&self, snapshot: &Snapshot) -> Result<(), Error> {
        if !self.needs_copy(snapshot) {
            return Ok(());
        }
        self.copy_snapshot(snapshot.id, Folder::Snapshots, Folder::Catalog)?;
        let path = Folder::Snapshots.path(snapshot.id);
        self.exists(&path)?
            .then_some(())
            .ok_or(Error::Missing(path))
    }

    /// Makes the catalog agree with `snapshots`. Returns a warning if the target rejects a copy that is missing or damaged.
    pub(crate) fn complete_catalog(&self, snapshots: &[Snapshot]) -> Result<Option<String>, Error> {
        self.remove_records_of(snapshots)?;
        let pause = Once::new();
        let completed = for_each(snapshots, |snapshot| {
            if !self.needs_copy(snapshot)
                || if_intact(self.snapshot_in(Folder::Catalog, snapshot.id))?.is_some()
            {
                return Ok(());
            }
            pause.call_once(|| std::thread::sleep(DELETION_TIME));
            // The copy stays if the snapshot vanishes meanwhile: a false warning is better than a silent loss.
            if_intact(self.copy_snapshot(snapshot.id, Folder::Snapshots, Folder::Catalog)).map(drop)
        });
        match completed {
            Err(error) if error.is_unwritable() => Ok(Some(warning(&error))),
            completed => completed.map(|()| None),
        }
    }

    /// The snapshots, and an index of all packs, which is read later and so has the blobs of each.
    pub(crate) fn inventory(&self) -> Result<(Inventory, Index), Error> {
        let mut ids = self.copies()?;
        ids.extend(self.ids(Folder::Snapshots)?);
        let all = Mutex::new((Inventory::default(), Vec::new()));
        for_each(&ids, |&id| {
            // A copy is written last and deleted first, so in this order a concurrent change does not look like a loss.
            let is_missing = match self.snapshot_in(Folder::Snapshots, id) {
                Ok(snapshot) => {
                    locked(&all).0.snapshots.push(snapshot);
                    return Ok(());
                }
                Err(error) if error.is_damage() => matches!(error, Error::Missing(_)),
                Err(error) => return Err(error),
            };
            let copy = self.snapshot_in(Folder::Catalog, id);
            let (found, missing) = &mut *locked(&all);
            match copy {
                Ok(copy) if is_missing => missing.push(copy),
                Ok(copy) => {
                    found.only_in_catalog.push(id);
                    found.snapshots.push(copy);
                }
                Err(error) if !error.is_damage() || is_missing && error.is_denied() => {
                    return Err(error);
                }
                Err(_) if is_missing => found.obsolete.push(id),
                Err(_) => found.unreadable.push(id),
            }
            Ok(())
        })?;
        let (mut found, missing) = std::mem::take(&mut *locked(&all));
        let index = Index::load(self, true)?.with_unlisted(self)?;
        let mut trees: HashSet<Id> = found
            .snapshots
            .iter()
            .map(|snapshot| snapshot.tree)
            .collect();
        for copy in missing {
            if self.is_pruned(&index, copy.tree)? {
                found.erased.push(copy);
            } else if !trees.insert(copy.tree) {
                found.obsolete.push(copy.id);
            } else {
                found.absent.push(copy);
            }
        }
        found
            .snapshots
            .sort_by_key(|snapshot| (snapshot.time, snapshot.id));
        found.absent.sort_by_key(|copy| copy.id);
        found.erased.sort_by_key(|copy| (copy.time, copy.id));
        // Without a catalog, other nodes may run a version that records no deletions.
        if self.writes_catalog {
            found.orphans = self.find_orphans(&index, &ids, trees.clone())?;
            let orphans = &found.orphans.backups;
            found
                .erased
                .retain(|copy| orphans.iter().all(|one| one.id != copy.id));
        }
        // No retention policy deletes every snapshot.
        let are_all_lost = found.snapshots.is_empty()
            && self.ids(Folder::Snapshots)?.is_empty()
            && !self.precede_last_deletion(index.trees().chain(trees))?;
        if are_all_lost {
            found.has_vanished = found.absent.is_empty();
            found.count_absent_as_lost();
        }
        Ok((found, index))
    }
}
