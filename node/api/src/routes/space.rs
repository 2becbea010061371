//! What takes the space of local pools, and how much of the data has digests (POOL-10).

use std::collections::BTreeMap;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::state::State;
use godwit_proto::api::{DataUsageList, NodeDataUsage, NodePoolUsage, PoolUsageList};
use godwit_proto::cluster::{Pool, PoolKind, VmSnapshot, Volume};
use godwit_proto::codes::CodedError;
use godwit_proto::id::{NodeId, VolumeId};
use tokio::task::JoinSet;

use super::super::error::ApiError;
use super::super::extract::{Name, NoQuery};
use super::super::openapi::{Routes, answers};
use super::super::response::json;
use super::super::service::Api;
use super::super::view::named_node;

/// The volumes that each node has, and whether all of those are in sync there.
type Copies = BTreeMap<NodeId, (Vec<VolumeId>, bool)>;

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/pools/{pool}/usage",
            pool,
            answers::<PoolUsageList>(
                200,
                "showPoolUsage",
                "Divides the space of a local pool on each node.",
            )
            .reads(),
        )
        .get(
            "/v1/volumes/{volume}/usage",
            volume,
            answers::<DataUsageList>(
                200,
                "showVolumeUsage",
                "Measures a local volume, and the share of its data that has digests.",
            )
            .reads(),
        )
        .get(
            "/v1/snapshots/{snapshot}/usage",
            snapshot,
            answers::<DataUsageList>(
                200,
                "showSnapshotUsage",
                "Measures what deleting a snapshot would free.",
            )
            .reads(),
        )
}

async fn pool(api: Api, Name(name): Name, _: NoQuery) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let (pool, nodes) = api.look(|state| {
        let pool = state.resolve::<Pool>(&name)?;
        let nodes = state
            .nodes()
            .filter(|node| pool.kind == PoolKind::Local && node.pools.contains(&pool.id));
        Ok::<_, CodedError>((
            pool.id,
            Vec::from_iter(nodes.map(|node| (node.id, named_node(state, node.id)))),
        ))
    })?;
    let mut tasks = JoinSet::new();
    for (id, node) in nodes {
        let cluster = api.cluster.clone();
        tasks.spawn(async move {
            NodePoolUsage {
                node,
                usage: cluster.pool_usage(id, pool).await,
            }
        });
    }
    let mut items = tasks.join_all().await;
    items.sort_by(|one, other| one.node.name.cmp(&other.node.name));
    Ok(json(StatusCode::OK, &PoolUsageList { items }))
}

async fn volume(api: Api, Name(name): Name, _: NoQuery) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let copies = api.look(|state| {
        Ok::<_, CodedError>(copies_of(state, &[state.resolve::<Volume>(&name)?.id]))
    })?;
    Ok(measure(&api, copies).await)
}

async fn snapshot(api: Api, Name(name): Name, _: NoQuery) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let copies = api.look(|state| {
        let volumes = Vec::from_iter(state.resolve::<VmSnapshot>(&name)?.volumes());
        Ok::<_, CodedError>(copies_of(state, &volumes))
    })?;
    Ok(measure(&api, copies).await)
}

fn copies_of(state: &State, volumes: &[VolumeId]) -> Copies {
    let mut copies = Copies::new();
    for volume in volumes.iter().filter_map(|id| state.volume(*id)) {
        let Some(found) = &volume.replication else {
            continue;
        };
        // A node has two replicas while its volume changes pools.
        for replica in found
            .replicas
            .iter()
            .filter(|one| found.on(one.node) == Some(one))
        {
            let (ids, is_in_sync) = copies.entry(replica.node).or_insert((Vec::new(), true));
            ids.push(volume.id);
            *is_in_sync &= replica.is_in_sync();
        }
    }
    copies
}

async fn measure(api: &Api, copies: Copies) -> Response {
    let mut tasks = JoinSet::new();
    for (id, (volumes, is_in_sync)) in copies {
        let (cluster, node) = (api.cluster.clone(), api.look(|state| named_node(state, id)));
        tasks.spawn(async move {
            let usage = cluster.data_usage(id, volumes).await;
            (NodeDataUsage { node, usage }, is_in_sync)
        });
    }
    let mut found = tasks.join_all().await;
    found.sort_by(|(one, _), (other, _)| one.node.name.cmp(&other.node.name));
    let freed: Option<Vec<u64>> = found
        .iter()
        .map(|(one, _)| Some(one.usage?.exclusive_bytes))
        .collect();
    let in_sync = found
        .iter()
        .filter_map(|(one, is_in_sync)| one.usage.filter(|_| *is_in_sync));
    let list = DataUsageList {
        freed_bytes: freed.and_then(|all| all.into_iter().max()),
        covered_percent: in_sync
            .map(godwit_proto::api::DataUsage::covered_percent)
            .min(),
        items: found.into_iter().map(|(one, _)| one).collect(),
    };
    json(StatusCode::OK, &list)
}
