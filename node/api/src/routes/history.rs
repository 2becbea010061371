//! The last hour of a node's or a VM's load.

use std::collections::BTreeSet;

use axum::response::Response;
use godwit_proto::api::History;
use godwit_proto::cluster::MigrationPhase;
use godwit_proto::id::{GuestId, NodeId};
use tokio::task::JoinSet;

use super::super::error::ApiError;
use super::super::extract::{Name, Query};
use super::super::find;
use super::super::openapi::{Routes, shows};
use super::super::service::{Api, ReadQuery, now, shown};
use crate::access::Scoped;

const HOUR_MS: u64 = 3_600_000;
const OMITTED: &str = "The samples of a node that does not respond promptly are omitted.";

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .get(
            "/v1/nodes/{node}/history",
            of_node,
            shows::<History>("showNodeHistory", "Shows the last hour of a node's load."),
        )
        .note(OMITTED)
        .get(
            "/v1/guests/{guest}/history",
            of_guest,
            shows::<History>("showGuestHistory", "Shows the last hour of a VM's load."),
        )
        .note(OMITTED)
}

async fn of_node(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let (revision, node) = api
        .read(query, |state| Ok(find::node(state, &name)?.id))
        .await?;
    let history = collect(&api, [node].into(), None).await;
    Ok(shown(query, revision, history))
}

async fn of_guest(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        let guest = find::guest(state, &name)?;
        let left = state.migrations().filter(|found| {
            found.guest == guest.id && matches!(found.phase, MigrationPhase::Completed { at } if at.as_millis() + HOUR_MS > now().as_millis())
        });
        Ok((
            guest.id,
            left.map(|found| found.source)
                .chain(guest.ownership.hosts())
                .collect(),
        ))
    };
    let (revision, (guest, nodes)) = api.read(query, find).await?;
    let history = collect(&api, nodes, Some(guest)).await;
    Ok(shown(query, revision, history))
}

async fn collect(api: &Api, nodes: BTreeSet<NodeId>, guest: Option<GuestId>) -> History {
    let mut requests = JoinSet::new();
    for node in nodes {
        let cluster = api.cluster.clone();
        requests.spawn(async move { cluster.history(node, guest).await });
    }
    let histories = requests.join_all().await.into_iter().flatten();
    let mut samples: Vec<_> = histories.flat_map(|history| history.samples).collect();
    samples.sort_by_key(|sample| sample.at.0);
    History { samples }
}
