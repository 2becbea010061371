//! Objects of the state as the API shows them, with the names of the objects to which they refer.

mod cluster;
mod drain;
mod guest;
mod hardware;
mod node;
mod placed;
mod placement;
mod rebalance;
mod replication;
mod resource;
mod standby;
mod under_way;

use godwit_control_plane::state::State;
use godwit_proto::api::Named;
use godwit_proto::cluster::{Object, Volume};
use godwit_proto::id::{GuestId, NetworkId, NodeId, PoolId, VolumeId};

pub(super) use cluster::settings;
pub(super) use drain::{drain_plan, returns, survival};
pub(super) use guest::{guest, guests, is_cdrom, mac};
pub(super) use node::{admitted, ha_pause, node};
pub(super) use placement::explanation;
pub(super) use rebalance::{rebalance, rebalance_plan};
pub(super) use replication::{disk_copy, replication};
pub(super) use resource::{image, network, pool, volume};
pub(super) use under_way::{migration, operation};

macro_rules! named {
    ($name:ident, $id:ty, $find:ident) => {
        /// The object with its name, or only its id if it was deleted.
        pub(super) fn $name(state: &State, id: $id) -> Named {
            let found = state.$find(id);
            let name = found.map_or_else(|| id.to_string(), |object| object.meta.name.clone());
            Named {
                id: id.to_string(),
                name,
            }
        }
    };
}

named!(named_node, NodeId, node);
named!(named_guest, GuestId, guest);
named!(named_pool, PoolId, pool);
named!(named_network, NetworkId, network);

/// The same for a volume, with its public ID.
pub(super) fn named_volume(state: &State, id: VolumeId) -> Named {
    let found = state.object_known_as::<Volume>(id);
    Named {
        id: found.map_or(id, Object::public_id).to_string(),
        name: found.map_or_else(|| id.to_string(), |volume| volume.meta.name.clone()),
    }
}
