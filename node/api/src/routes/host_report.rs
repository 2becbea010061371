//! What a bug report needs from one host.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::HostReport;
use godwit_proto::codes::ErrorCode::{NodeNotReady, NotFound, PeerProtocol};

use super::super::error::ApiError;
use super::super::extract::{Name, NoQuery};
use super::super::find;
use super::super::openapi::{Routes, answers};
use super::super::response::json;
use super::super::service::Api;

pub(super) fn routes(routes: Routes) -> Routes {
    let about = answers::<HostReport>(
        200,
        "getHostReport",
        "Checks and describes a node's host, for a bug report.",
    );
    routes
        .get("/v1/nodes/{node}/report", report, about)
        .note("It takes some seconds, and needs no quorum. A node of an older version cannot respond.")
        .fails(&[NotFound, NodeNotReady, PeerProtocol])
}

async fn report(api: Api, Name(name): Name, _: NoQuery) -> Result<Response, ApiError> {
    let node = api.look(|state| find::node(state, &name).map(|node| node.id))?;
    Ok(json(StatusCode::OK, &api.cluster.host_report(node).await?))
}
