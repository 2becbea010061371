//! Measures the space in local pools for requests that place migrations.

use godwit_control_plane::scheduler::{Space, has_local_volumes};

use super::find;
use super::service::Api;
use super::usage::ask_nodes;
use crate::access::Scoped;

/// The space for a migration of the VM with this name.
pub(super) async fn for_guest(api: &Api, name: &str) -> Space {
    measure(api, |state| {
        find::guest(state, name).is_ok_and(|guest| has_local_volumes(state, guest))
    })
    .await
}

/// The space for a drain of the node with this name.
pub(super) async fn for_drain(api: &Api, name: &str, move_replicas: bool) -> Space {
    measure(api, |state| {
        find::node(state, name).is_ok_and(|node| {
            let mut guests = state.guests_on(node.id).chain(state.stopped_on(node.id));
            move_replicas || guests.any(|guest| has_local_volumes(state, guest))
        })
    })
    .await
}

/// Asks all nodes, but only if the request `copies_volumes`: a node that does not respond delays it.
pub(super) async fn measure(api: &Api, copies_volumes: impl FnOnce(&Scoped<'_>) -> bool) -> Space {
    let Some(revision) = api.look(|state| copies_volumes(state).then(|| state.revision())) else {
        return Space::default();
    };
    let mut space = Space::at(revision);
    for (node, usage) in ask_nodes(&api.cluster).await {
        space.add(node, &usage);
    }
    space
}
