//! A snapshot whose file is gone may be lost, or deleted by a program that knows no catalog. Nothing tells these apart, so it
//! fails no job, and prunes keep its data for a while (BAK-33).

use jiff::{SignedDuration, Timestamp};

use crate::catalog::Inventory;
use crate::error::if_intact;
use crate::repository::json;
use crate::{Error, Id, Repository, Snapshot};

/// For how long prunes keep the data of a backup whose snapshot file is gone.
pub const ABSENT_DAYS: i64 = 14;
/// When a prune first missed each snapshot. If this file is lost, the periods begin again.
pub(crate) const ABSENT: &str = "catalog/absent";

impl Repository {
    /// Gives up the snapshots that have been absent for long enough. This needs the exclusive lock.
    pub(crate) fn expire_absent(&self, inventory: &mut Inventory) -> Result<(), Error> {
        if !inventory.damage().is_empty() {
            // The prune fails, so it starts no period.
            return Ok(());
        }
        let known: Vec<(Id, Timestamp)> = if_intact(self.read(ABSENT, None))?
            .and_then(|sealed| serde_json::from_slice(&self.key.open(&sealed)?).ok())
            .unwrap_or_default();
        let now = Timestamp::now();
        let since = |id: Id| {
            let found = known.iter().find(|(other, _)| *other == id);
            found.map_or(now, |(_, time)| now.min(*time))
        };
        let times = Vec::from_iter(inventory.recoverable().map(|one| (one.id, since(one.id))));
        let period = SignedDuration::from_hours(24 * ABSENT_DAYS);
        let has_expired = |one: &mut Snapshot| now.duration_since(since(one.id)) > period;
        for copy in inventory.absent.extract_if(.., has_expired) {
            inventory.expired.push(copy.tree);
            // The copy stays until the loss is in the log.
            inventory.erased.push(copy);
        }
        let orphans = inventory.orphans.backups.extract_if(.., has_expired);
        inventory.expired.extend(orphans.map(|one| one.tree));
        if times == known {
            return Ok(());
        }
        match self.store.put(ABSENT, &self.key.seal(&json(&times))) {
            // A full target must be pruned all the same.
            Err(error) if error.is_unwritable() => self.remove_if_exists(ABSENT),
            written => written,
        }
    }
}
