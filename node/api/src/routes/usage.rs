//! What all nodes and guests use: once, or again and again.

use axum::http::StatusCode;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::connection::Connection;
use super::super::error::ApiError;
use super::super::extract::Query;
use super::super::lines::respond;
use super::super::response::raw_json;
use super::super::service::Api;
use super::super::usage::{UsageWatch, latest};

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct UsageQuery {
    /// Stream an update every 5 s, indefinitely.
    #[serde(default)]
    watch: bool,
}

pub(in super::super) async fn show(
    api: Api,
    connection: Connection,
    Query(query): Query<UsageQuery>,
) -> Result<Response, ApiError> {
    if query.watch {
        connection.stream()?;
        return Ok(respond(UsageWatch::new(api, connection)));
    }
    let (_, line) = latest(&api).await;
    Ok(raw_json(StatusCode::OK, line))
}
