//! Tells which backups in a target this cluster has made. Those of format version 3 name only their VM (BAK-41).

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::api::Backup;
use godwit_proto::cluster::{BackupRef, ObjectRef};
use godwit_proto::id::{GuestId, TargetId};

use super::records::check_backup;
use crate::state::State;

impl State {
    /// Those of the `listed` backups of `target` that are known to be this cluster's.
    #[must_use]
    pub fn own_backups(&self, target: TargetId, listed: &[Backup]) -> Vec<BackupRef> {
        let guest_of = |backup: &Backup| backup.source.vm_id.parse::<GuestId>().ok();
        let candidates = listed.iter().filter(|backup| !backup.source.foreign);
        let tagged = candidates
            .clone()
            .filter(|backup| backup.source.cluster.is_some());
        let in_events = self.events().filter_map(|event| match event.object {
            ObjectRef::Guest(id) => Some(id),
            _ => None,
        });
        let former = BTreeSet::from_iter(tagged.filter_map(guest_of).chain(in_events));
        let is_known = |id: &GuestId| {
            self.guest(*id).is_some()
                || former.contains(id)
                || self.backup_records(target, Some(*id)).next().is_some()
        };

        // A snapshot that a repair has rebuilt may have only the name and the time of the one that it replaces.
        let mut replaced = BTreeMap::new();
        if listed.iter().any(|backup| guest_of(backup).is_none()) {
            let intact = BTreeSet::from_iter(
                listed
                    .iter()
                    .filter_map(|backup| guest_of(backup).map(|_| &backup.id)),
            );
            let recorded = self
                .backup_records(target, None)
                .map(|record| &record.backup);
            replaced.extend(
                recorded
                    .filter(|one| !intact.contains(&one.id))
                    .map(|one| ((&one.vm, one.time), one.guest)),
            );
        }
        let own = candidates.filter_map(|backup| {
            let guest = match guest_of(backup) {
                None => *replaced.get(&(&backup.vm, backup.time.0))?,
                named => named.filter(is_known)?,
            };
            Some(BackupRef {
                guest,
                time: backup.time.0,
                id: backup.id.clone(),
                vm: backup.vm.clone(),
            })
        });
        own.filter(|backup| check_backup(backup).is_ok()).collect()
    }
}
