//! Pools, volumes, networks.

use godwit_control_plane::state::State;
use godwit_control_plane::volumes::doubt;
use godwit_proto::api;
use godwit_proto::cluster::{Image, Network, Node, Object, Pool, PoolKind, RetentionPhase, Volume};

use super::{named_guest, named_node, named_pool};

pub(in super::super) fn pool(state: &State, pool: &Pool) -> api::Pool {
    let is_reported = pool.kind == PoolKind::Local && state.has_level_4();
    let status = state.nodes().filter(|_| is_reported).filter_map(|node| {
        let status = node.pool_status(pool.id);
        (node.pools.contains(&pool.id) || status.error.is_some()).then(|| api::PoolStatus {
            node: named_node(state, node.id),
            shares_blocks: status.shares_blocks,
            size_bytes: status.size_bytes,
            failure: status.error.as_ref().map(Into::into),
        })
    });
    api::Pool {
        id: pool.id.to_string(),
        name: pool.meta.name.clone(),
        revision: pool.meta.revision.get(),
        created: pool.meta.created.into(),
        kind: pool.kind.into(),
        path: pool.path.clone(),
        nodes: nodes(state, |node| node.pools.contains(&pool.id)),
        size_bytes: pool.options.size_bytes,
        direct_io: pool.options.direct_io,
        verify_reads: pool.options.verify_reads,
        status: status.collect(),
    }
}

pub(in super::super) fn volume(state: &State, volume: &Volume) -> api::Volume {
    api::Volume {
        id: volume.public_id().to_string(),
        file_id: volume.inherited_id.map(|_| volume.id.to_string()),
        restored_from: volume.restored_from.as_ref().map(|original| api::Named {
            id: original.id.to_string(),
            name: original.name.clone(),
        }),
        retained: state
            .retained_of(volume.public_id())
            .filter(|copy| copy.phase == RetentionPhase::Kept)
            .map(|copy| api::Named {
                id: copy.id.to_string(),
                name: copy.meta.name.clone(),
            })
            .collect(),
        name: volume.meta.name.clone(),
        revision: volume.meta.revision.get(),
        created: volume.meta.created.into(),
        pool: named_pool(state, volume.pool),
        node: volume.node.map(|node| named_node(state, node)),
        size_bytes: volume.size_bytes,
        attached: volume.attached.map(|guest| named_guest(state, guest)),
        backup: volume.backup.as_ref().map(|disk| api::VolumeBackup {
            backup: disk.backup.clone(),
            disk: disk.file.trim_end_matches(".raw").into(),
        }),
        deleting: volume.erasing,
        holder: volume.holder.map(|holder| api::ObjectName {
            kind: holder.kind().into(),
            id: holder.id(),
        }),
        replication: super::replication(state, volume),
        in_doubt: doubt(state, volume).map(|(node, message)| api::VolumeDoubt {
            node: named_node(state, node),
            message,
        }),
    }
}

pub(in super::super) fn image(state: &State, image: &Image) -> api::Image {
    api::Image {
        id: image.id.to_string(),
        name: image.meta.name.clone(),
        revision: image.meta.revision.get(),
        created: image.meta.created.into(),
        size_bytes: image.size_bytes,
        sha256: image.digest.map(|byte| format!("{byte:02x}")).concat(),
        home: named_node(state, image.home),
        startup: image.startup,
        provisioning: image.provisioning.clone(),
    }
}

pub(in super::super) fn network(state: &State, network: &Network) -> api::Network {
    api::Network {
        id: network.id.to_string(),
        name: network.meta.name.clone(),
        revision: network.meta.revision.get(),
        created: network.meta.created.into(),
        bridge: network.bridge.clone(),
        subnet: (network.bridge == godwit_network::BRIDGE)
            .then(|| godwit_network::Range::of_network(network).to_string()),
        vlan: network.vlan,
        separate: network.is_separate(),
        private: network.nat.scope == godwit_proto::cluster::NatScope::Private,
        mtu: network.nat.mtu,
        nodes: nodes(state, |node| node.networks.contains(&network.id)),
    }
}

fn nodes(state: &State, wanted: impl Fn(&Node) -> bool) -> Vec<api::Named> {
    let nodes = state.nodes().filter(|node| wanted(node));
    let named = nodes.map(|node| api::Named {
        id: node.id.to_string(),
        name: node.meta.name.clone(),
    });
    named.collect()
}
