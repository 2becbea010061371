//! Looks for backups that only the cluster remembers (BAK-39).

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::parallel::for_each;
use crate::store::Folder;
use crate::{Error, Id, Repository, Snapshot};

/// The last backup of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expected {
    /// The name of its snapshot file.
    pub id: Id,
    /// The moment that it shows.
    pub time: Timestamp,
    /// The ID of the VM.
    pub vm_id: String,
    /// As [`Snapshot::label`].
    pub label: String,
    /// Whether its loss was reported.
    pub is_missing: bool,
}

impl Expected {
    fn is(&self, other: &Snapshot) -> bool {
        other.time == self.time && self.is_replaced_by(other)
    }

    /// A schedule deletes a backup before the cluster learns of its successor, and `restic tag` renames it.
    fn is_replaced_by(&self, other: &Snapshot) -> bool {
        other.time >= self.time && other.tag("godwit-vm") == Some(&self.vm_id)
    }
}

/// What has become of the expected backups.
#[derive(Debug, Default)]
pub struct Lookup {
    /// Those without a snapshot file, a usable copy of it, or a successor.
    pub lost: Vec<Expected>,
    /// Those that were missing, and are listed again.
    pub found: Vec<Expected>,
}

impl Repository {
    /// Looks for the `expected` backups. If all are listed, this reads nothing.
    ///
    /// # Errors
    /// The repository is being pruned, or the target fails.
    pub fn look_up(&self, mut expected: Vec<Expected>) -> Result<Lookup, Error> {
        let mut result = Lookup::default();
        if !expected.is_empty() {
            let listed = self.ids(Folder::Snapshots)?;
            expected.retain(|one| one.is_missing || !listed.contains(&one.id));
        }
        if expected.is_empty() {
            return Ok(result);
        }
        let _lock = self.lock_if_writable()?;
        let (inventory, _) = self.inventory()?;
        for one in expected {
            let mut known = inventory.snapshots.iter().chain(&inventory.absent);
            let is_listed =
                |other: &Snapshot| one.is(other) && !inventory.only_in_catalog.contains(&other.id);
            if !known.any(|other| one.is_replaced_by(other)) {
                result.lost.push(one);
            } else if one.is_missing && inventory.snapshots.iter().any(is_listed) {
                result.found.push(one);
            }
        }
        Ok(result)
    }

    /// The backups that [`Repository::snapshots`] lacks, although the repository has a trace of them.
    ///
    /// # Errors
    /// The target fails.
    pub fn missing_snapshots(&self) -> Result<Vec<Snapshot>, Error> {
        let (inventory, listed) = (self.inventory()?.0, self.ids(Folder::Snapshots)?);
        let all = inventory
            .recoverable()
            .chain(&inventory.snapshots)
            .chain(&inventory.erased);
        Ok(all
            .filter(|one| !listed.contains(&one.id))
            .cloned()
            .collect())
    }

    /// Deletes the catalog's copies of `backups`. For erased ones, these are the last evidence, so record their loss first.
    ///
    /// # Errors
    /// The target fails.
    pub fn remove_copies(&self, backups: &[Id]) -> Result<(), Error> {
        for_each(backups, |id| self.store.remove(&Folder::Catalog.path(*id)))
    }
}
