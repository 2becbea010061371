//! Whether this node is alive, and whether it can serve requests.

use axum::http::StatusCode;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Serialize;

use super::super::response::json;
use super::super::service::Api;

/// The liveness of the daemon.
#[derive(Serialize, JsonSchema)]
pub(in super::super) struct Live {
    /// Always true.
    live: bool,
}

/// The readiness of a node to serve requests.
#[derive(Serialize, JsonSchema)]
pub(in super::super) struct Ready {
    /// Whether the node can serve reads and writes.
    ready: bool,
    /// Whether the node knows of a leader.
    leader: bool,
    /// Whether a majority of the voters is reachable, as seen by the node.
    quorum: bool,
}

/// The process is alive if it responds.
pub(in super::super) async fn live() -> Response {
    json(StatusCode::OK, &Live { live: true })
}

/// The node is ready to read and write if it knows a leader, and a majority of the voters can be
/// reached as far as it knows.
pub(in super::super) async fn ready(api: Api) -> Response {
    let status = api.cluster.status();
    let ready = status.leader.is_some() && status.quorum;
    let code = match ready {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    let document = Ready {
        ready,
        leader: status.leader.is_some(),
        quorum: status.quorum,
    };
    json(code, &document)
}
