//! Chooses the nodes that store a series (HIS-02), by rendezvous hashing: few series move when a node joins or leaves.

use godwit_control_plane::state::State;
use godwit_proto::id::NodeId;
use godwit_proto::peer::SeriesId;

/// The number of nodes that store each series.
pub(super) const COPIES: usize = 2;

/// The nodes that store history. A worker is not trusted with that of others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Keepers(pub(super) Vec<NodeId>);

impl Keepers {
    pub(super) fn of_cluster(state: &State) -> Self {
        Self(
            state
                .nodes()
                .map(|node| node.id)
                .filter(|id| !id.is_worker())
                .collect(),
        )
    }

    pub(super) fn of(&self, series: SeriesId) -> Vec<NodeId> {
        let key = u128::from_le_bytes(match series {
            SeriesId::Guest(id) => *id.as_bytes(),
            SeriesId::Node(id) | SeriesId::Pool(_, id) => *id.as_bytes(),
        });
        let mut nodes = self.0.clone();
        nodes.sort_by_cached_key(|node| {
            let pair = [key, u128::from_le_bytes(*node.as_bytes())].map(u128::to_le_bytes);
            xxhash_rust::xxh3::xxh3_64(pair.as_flattened())
        });
        nodes.truncate(COPIES);
        nodes
    }
}

/// Whether a node is down or removed. One that the state does not know yet is neither.
pub(super) fn is_gone(state: &State, node: NodeId) -> bool {
    state.former_node(node).is_some() || state.node(node).is_some() && !state.holds_lease(node)
}

/// Whether the object of a series still exists.
pub(super) fn exists(state: &State, series: SeriesId) -> bool {
    created(state, series).is_some()
}

/// When the object of a series was created, in seconds since 1970.
pub(super) fn created(state: &State, series: SeriesId) -> Option<u64> {
    let node = |id| Some(state.node(id)?.meta.created);
    let at = match series {
        SeriesId::Guest(id) => state.guest(id)?.meta.created,
        SeriesId::Node(id) => node(id)?,
        SeriesId::Pool(pool, id) => state.pool(pool)?.meta.created.max(node(id)?),
    };
    Some(at.as_millis() / 1000)
}

/// Whether `sender` may have measured a series. A worker counts only for the VMs that it has now.
pub(super) fn may_report(state: &State, sender: NodeId, series: SeriesId) -> bool {
    exists(state, series)
        && match series {
            SeriesId::Node(node) | SeriesId::Pool(_, node) => node == sender,
            SeriesId::Guest(id) => {
                let mut hosts = state
                    .guest(id)
                    .into_iter()
                    .flat_map(|vm| vm.ownership.hosts());
                !sender.is_worker() || hosts.any(|host| host == sender)
            }
        }
}

#[cfg(test)]
mod tests {
    use godwit_proto::id::GuestId;

    use super::*;

    #[test]
    fn series_are_spread_evenly_and_keep_a_copy_when_a_node_joins() {
        let nodes = |count| Keepers((1..=count).map(|n| NodeId::from_bytes([n; 16])).collect());
        let (before, after, mut moved) = (nodes(4), nodes(5), 0);
        for number in 0..1000_u128 {
            let series = SeriesId::Guest(GuestId::from_bytes(number.to_le_bytes()));
            let (old, new) = (before.of(series), after.of(series));
            assert!(new.len() == COPIES && old.iter().any(|node| new.contains(node)));
            moved += usize::from(new.contains(&after.0[4]));
        }
        assert!((330..470).contains(&moved), "{moved}");
    }
}
