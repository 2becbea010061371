//! Measures the space in local pools for requests that place migrations.

use godwit_control_plane::scheduler::{Space, has_local_volumes, local_volumes};
use godwit_control_plane::volumes::image_of;
use godwit_proto::id::{GuestId, NodeId};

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

/// Has `node` estimate how much of their images the disks of its VMs still have, or those of `only` one. This reads from the
/// disks, so it is only for forecasts. Without a response, they count in full.
pub(super) async fn sample_images(
    api: &Api,
    space: &mut Space,
    node: NodeId,
    only: Option<GuestId>,
) {
    let volumes: Vec<_> = api.look(|state| {
        let vms = state
            .guests_on(node)
            .filter(|vm| only.is_none_or(|id| id == vm.id));
        let volumes = vms
            .flat_map(|vm| local_volumes(state, vm))
            .map(|volume| volume.id);
        let has_image = |id: &_| {
            state
                .volume(*id)
                .is_some_and(|one| image_of(state, one).is_some())
        };
        volumes
            .filter(|id| state.has_level_5() && state.holds_lease(node) && has_image(id))
            .collect()
    });
    if !volumes.is_empty()
        && let Ok(estimates) = api.cluster.image_bytes(node, volumes).await
    {
        space.add_image_bytes(&estimates);
    }
}
