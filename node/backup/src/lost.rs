//! Looks for backups that only the cluster remembers (BAK-39).

use std::collections::{BTreeMap, HashSet};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::orphans::UNKNOWN_VM_ID;
use crate::parallel::for_each;
use crate::store::Folder;
use crate::{Error, Id, Repository, Snapshot};

/// A backup that the cluster has a record of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expected {
    /// The name of its snapshot file.
    pub id: Id,
    /// The moment that it shows.
    pub time: Timestamp,
    /// The ID of the VM.
    pub vm_id: String,
    /// The name of the VM.
    pub vm: String,
    /// Whether its loss was reported.
    pub is_missing: bool,
}

impl Expected {
    /// As [`Snapshot::label`].
    #[must_use]
    pub fn label(&self) -> String {
        crate::snapshot::label(self.id, &self.vm, self.time)
    }

    fn has_vm_of(&self, other: &Snapshot) -> bool {
        match other.tag("godwit-vm") {
            Some(UNKNOWN_VM_ID) => other.hostname == self.vm,
            id => id == Some(&self.vm_id),
        }
    }
}

/// The expected backups that have no snapshot file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Missing {
    /// Those without a usable copy of it.
    pub lost: Vec<Expected>,
    /// The catalog's copies of the others.
    pub absent: Vec<Snapshot>,
}

impl Repository {
    /// Looks for the `expected` backups. If all are listed, this reads nothing.
    ///
    /// # Errors
    /// The repository is being pruned, or the target fails.
    pub fn missing(&self, mut expected: Vec<Expected>) -> Result<Missing, Error> {
        if !expected.is_empty() {
            let listed = self.ids(Folder::Snapshots)?;
            expected.retain(|one| one.is_missing || !listed.contains(&one.id));
        }
        if expected.is_empty() {
            return Ok(Missing::default());
        }
        let _lock = self.lock_if_writable()?;
        let (inventory, _) = self.inventory()?;
        let absent = inventory.absent.iter().map(|copy| &copy.id);
        let copies = HashSet::<&Id>::from_iter(absent.chain(&inventory.only_in_catalog));
        // `restic tag` and repairs change the ID.
        let mut by_time = BTreeMap::<_, Vec<_>>::new();
        for snapshot in inventory.snapshots.iter().chain(&inventory.absent) {
            by_time
                .entry(snapshot.time.as_millisecond())
                .or_default()
                .push(snapshot);
        }
        let mut missing = Missing::default();
        for one in expected {
            let same_time = by_time.get(&one.time.as_millisecond()).into_iter();
            match same_time.flatten().find(|other| one.has_vm_of(other)) {
                None => missing.lost.push(one),
                Some(&copy) if copies.contains(&copy.id) => missing.absent.push(copy.clone()),
                Some(_) => {}
            }
        }
        Ok(missing)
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
