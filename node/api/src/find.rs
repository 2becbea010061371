//! Finds objects by name or id.

use std::collections::BTreeSet;
use std::fmt::Display;

use godwit_control_plane::state::State;
use godwit_proto::api::ObjectName;
use godwit_proto::cluster::{
    Event, Guest, Image, Migration, Network, Node, ObjectRef, Operation, PlacementRule, Pool,
    Volume,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId, NodeId};

/// The most characters of a name that an error repeats.
const MAX_TOLD: usize = 80;

macro_rules! find {
    ($(#[$doc:meta])* $find:ident: $type:ty, $what:literal, $by_id:ident, $by_name:expr) => {
        $(#[$doc])*
        pub(super) fn $find<'a>(state: &'a State, name: &str) -> Result<&'a $type, CodedError> {
            // A name may look like an id. The id takes precedence, because it never changes.
            let by_id = name.parse().ok().and_then(|id| state.$by_id(id));
            by_id
                .or_else(|| $by_name(state, name))
                .ok_or_else(|| missing($what, name))
        }
    };
}

find!(
    /// A guest.
    guest: Guest, "VM", guest, State::guest_named
);
find!(
    /// A node.
    node: Node, "node", node, State::node_named
);
find!(
    /// A pool.
    pool: Pool, "pool", pool, State::pool_named
);
find!(
    /// A volume.
    volume: Volume, "volume", volume, State::volume_named
);
find!(
    /// A disk image.
    image: Image, "image", image, State::image_named
);
find!(
    /// A network.
    network: Network, "network", network, State::network_named
);
find!(
    /// A placement rule.
    rule: PlacementRule, "placement rule", rule, State::rule_named
);
find!(
    /// A migration; the latest if several have the name. Otherwise the latest migration of the VM with that name or ID.
    migration: Migration, "migration", migration, |state: &'a State, name: &str| {
        let named = state.migrations().filter(|m| m.meta.name == name);
        named.max_by_key(|m| m.meta.created).or_else(|| {
            let guest = guest(state, name).ok()?.id;
            let of_guest = state.migrations().filter(|m| m.guest == guest);
            of_guest.max_by_key(|m| m.successor)
        })
    }
);
find!(
    /// An operation; the latest if several have the name.
    operation: Operation, "operation", operation, |state: &'a State, name: &str| {
        let named = state.operations().filter(|o| o.meta.name == name);
        named.max_by_key(|o| o.meta.created)
    }
);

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
    state: &State,
    name: &str,
) -> Result<impl Fn(&Event) -> bool, CodedError> {
    let id = match name.split_once('/') {
        // A deleted object has no name, but may have events.
        None => name.to_owned(),
        Some(("guest" | "vm", name)) => guest(state, name)?.id.to_string(),
        Some(("node", name)) => node(state, name)?.id.to_string(),
        Some(("pool", name)) => pool(state, name)?.id.to_string(),
        Some(("volume", name)) => volume(state, name)?.id.to_string(),
        Some(("image", name)) => image(state, name)?.id.to_string(),
        Some(("network", name)) => network(state, name)?.id.to_string(),
        Some(("rule", name)) => rule(state, name)?.id.to_string(),
        Some(("migration", name)) => migration(state, name)?.id.to_string(),
        Some(("operation", name)) => operation(state, name)?.id.to_string(),
        Some(_) => String::new(),
    };
    if id.parse::<GuestId>().is_err() {
        let text = "object must be an ID or KIND/NAME, such as guest/web";
        return Err(CodedError::new(ErrorCode::RequestInvalid, text));
    }
    let moves = state.migrations().filter(|one| one.guest.to_string() == id);
    let moves: BTreeSet<MigrationId> = moves.map(|one| one.id).collect();
    Ok(move |event: &Event| match event.object {
        ObjectRef::Migration(migration) if moves.contains(&migration) => true,
        object => ObjectName::from(object).id.as_deref() == Some(&id),
    })
}

fn missing(what: &str, name: impl Display) -> CodedError {
    let name: String = name.to_string().chars().take(MAX_TOLD).collect();
    CodedError::new(ErrorCode::NotFound, format!("{what} {name:?} not found"))
}
