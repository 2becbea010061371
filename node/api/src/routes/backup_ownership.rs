//! Which backups a project role covers (ACC-15). A project's name is no proof of ownership: names can be reused, and several
//! clusters can share a repository.

use std::collections::{BTreeMap, BTreeSet};

use godwit_control_plane::state::State;
use godwit_proto::api::BackupList;
use godwit_proto::cluster::{Project, project_name};
use godwit_proto::id::TargetId;

/// Keeps the backups that were made in this cluster, in the project that has that name now, and counts the doubtful ones.
pub(super) fn retain_owned(state: &State, target: TargetId, list: &mut BackupList) {
    let own = BTreeSet::from_iter(
        state
            .own_backups(target, &list.items)
            .into_iter()
            .map(|one| one.id),
    );
    list.items.retain(|backup| {
        let project = state.object_named::<Project>(project_name::project(&backup.vm));
        // The default project has no ID, and format version 3 stored none.
        if let Some(id) = &backup.source.project_id {
            return project.is_some_and(|project| project.id.to_string() == *id);
        }
        if backup.source.foreign
            || project.is_some_and(|project| project.meta.created > backup.time.0)
        {
            return false;
        }
        let is_own = own.contains(&backup.id);
        list.withheld += u64::from(!is_own);
        is_own
    });
}

/// Gives the backups that a repair has rebuilt the ID of their VM again, so that they do not look like another VM's.
pub(super) fn identify_vms(state: &State, target: TargetId, list: &mut BackupList) {
    let own = state.own_backups(target, &list.items).into_iter();
    let guests = BTreeMap::from_iter(own.map(|one| (one.id, one.guest)));
    for backup in &mut list.items {
        if let Some(guest) = guests.get(&backup.id) {
            backup.source.vm_id = guest.to_string();
        }
    }
}
