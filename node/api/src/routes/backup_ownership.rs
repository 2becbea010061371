//! Which backups a project role covers (ACC-15). A project's name is no proof of ownership: names can be reused, and several
//! clusters can share a repository.

use std::collections::BTreeSet;

use godwit_control_plane::state::State;
use godwit_proto::api::Backup;
use godwit_proto::cluster::{ObjectRef, Project, project_name};
use godwit_proto::id::GuestId;

/// Keeps the backups that were made in this cluster, in the project that has that name now.
pub(super) fn retain_owned(state: &State, backups: &mut Vec<Backup>) {
    let known = known_vms(state, backups);
    backups.retain(|backup| {
        let source = &backup.source;
        let project = state.object_named::<Project>(project_name::project(&backup.vm));
        match &source.project_id {
            Some(id) => project.is_some_and(|project| project.id.to_string() == *id),
            // The default project has no ID, and format version 3 stored none.
            None => {
                !source.foreign
                    && source
                        .vm_id
                        .parse()
                        .is_ok_and(|vm: GuestId| known.contains(&vm))
                    && project.is_none_or(|project| project.meta.created <= backup.time.0)
            }
        }
    });
}

/// The VMs that are or were in this cluster, as far as its state and the backups show.
fn known_vms(state: &State, backups: &[Backup]) -> BTreeSet<GuestId> {
    let existing = state.guests().map(|vm| vm.id);
    let in_events = state.events().filter_map(|event| match event.object {
        ObjectRef::Guest(id) => Some(id),
        _ => None,
    });
    let backed_up = backups
        .iter()
        .filter(|backup| backup.source.cluster.is_some() && !backup.source.foreign)
        .filter_map(|backup| backup.source.vm_id.parse::<GuestId>().ok());
    existing.chain(in_events).chain(backed_up).collect()
}
