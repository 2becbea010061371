//! Finds objects by name or id.

use std::collections::BTreeSet;

use godwit_control_plane::state::{State, not_found};
use godwit_proto::api::Resource;
use godwit_proto::cluster::{self, Event, Guest, Migration, Node, ObjectRef};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId};

use crate::access::Scoped;
use crate::collection::Collection;

pub(super) fn guest<'a>(state: &'a Scoped<'_>, name: &str) -> Result<&'a Guest, CodedError> {
    state.resolve(name)
}

pub(super) fn node<'a>(state: &'a State, name: &str) -> Result<&'a Node, CodedError> {
    let by_id = name.parse().ok().and_then(|id| state.node(id));
    by_id
        .or_else(|| state.node_named(name))
        .ok_or_else(|| not_found::<Node>(name))
}

/// A migration; the latest if several have the name. Otherwise the latest migration of the VM with that name or ID.
pub(super) fn migration<'a>(
    state: &'a Scoped<'_>,
    name: &str,
) -> Result<&'a Migration, CodedError> {
    state.resolve(name).or_else(|missing| {
        let guest = guest(state, name).ok().map(|guest| guest.id);
        let of_guest = state.migrations().filter(|m| Some(m.guest) == guest);
        of_guest.max_by_key(|m| m.successor).ok_or(missing)
    })
}

/// A node, or a machine that was admitted and has not joined, which has only an id.
pub(super) fn node_or_admitted(state: &State, name: &str) -> Result<NodeId, CodedError> {
    let id = name.parse().ok();
    match id.and_then(|id| state.admitted_machine(id)) {
        Some(machine) => Ok(machine.id),
        None => Ok(node(state, name)?.id),
    }
}

/// Tells which events are about an object: any by its id, or by kind and name as in `guest/web`. Events of a guest include
/// those of its migrations.
pub(super) fn events_about(
    state: &Scoped<'_>,
    name: &str,
) -> Result<impl Fn(&Event) -> bool, CodedError> {
    let id = match name.split_once('/') {
        // A deleted object has no name, but may have events.
        None => name.to_owned(),
        Some(("vm", name)) => guest(state, name)?.id.to_string(),
        Some(("migration", name)) => migration(state, name)?.id.to_string(),
        Some((kind, name)) => id_of(state, kind, name).transpose()?.unwrap_or_default(),
    };
    if id.parse::<GuestId>().is_err() {
        let text = "object must be an ID or KIND/NAME, such as guest/web";
        return Err(CodedError::new(ErrorCode::RequestInvalid, text));
    }
    let moves = state.migrations().filter(|one| one.guest.to_string() == id);
    let moves: BTreeSet<MigrationId> = moves.map(|one| one.id).collect();
    Ok(move |event: &Event| match event.object {
        ObjectRef::Migration(migration) if moves.contains(&migration) => true,
        object => object.id().as_deref() == Some(&id),
    })
}

/// The ID of an object of a kind as the API names it; `None` if there is no such kind.
fn id_of(state: &Scoped<'_>, kind: &str, name: &str) -> Option<Result<String, CodedError>> {
    fn of<T: Collection>(
        state: &Scoped<'_>,
        kind: &str,
        name: &str,
    ) -> Option<Result<String, CodedError>> {
        (kind == T::Document::KIND)
            .then(|| T::find(state, name).map(|object| object.public_id().to_string()))
    }
    let kinds = [
        of::<Guest>,
        of::<Node>,
        of::<cluster::Pool>,
        of::<cluster::Volume>,
        of::<cluster::RetainedCopy>,
        of::<cluster::Image>,
        of::<cluster::Network>,
        of::<cluster::PlacementRule>,
        of::<cluster::Operation>,
        of::<cluster::Rebalance>,
        of::<cluster::Job>,
        of::<cluster::VmSnapshot>,
        of::<cluster::BackupTarget>,
        of::<cluster::BackupSchedule>,
        of::<cluster::Identity>,
        of::<cluster::Project>,
        of::<cluster::SecurityGroup>,
        of::<cluster::Receiver>,
    ];
    kinds.into_iter().find_map(|find| find(state, kind, name))
}
