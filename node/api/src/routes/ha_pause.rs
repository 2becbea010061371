//! Pauses and resumes HA.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{HaStatus, PauseHa, ResumeHa};
use godwit_proto::cluster::{Command, HealthCommand};
use godwit_proto::codes::ErrorCode;

use crate::access::Scoped;
use crate::error::ApiError;
use crate::extract::{Json, NoQuery, Query};
use crate::idempotency::{ChangeRequest, Requester};
use crate::openapi::{Routes, changes, shows};
use crate::service::{Api, Decision, ReadQuery};
use crate::view;

pub(in super::super) fn routes(routes: Routes) -> Routes {
    routes
        .get("/v1/cluster/ha", show, shows::<HaStatus>("showHa", "Shows whether HA is paused."))
        .post(
            "/v1/cluster/ha/pause",
            pause,
            changes::<HaStatus>("pauseHa", "Pauses HA, so that HA VMs keep running without a quorum.")
                .note("Do not interrupt the network before `GET /v1/cluster/ha` shows the phase `active`.")
                .fails(&[ErrorCode::FeatureLevel]),
        )
        .post(
            "/v1/cluster/ha/resume",
            resume,
            changes::<HaStatus>("resumeHa", "Ends the HA pause early.").fails(&[ErrorCode::FeatureLevel]),
        )
}

async fn show(api: Api, Query(query): Query<ReadQuery>) -> Result<Response, ApiError> {
    api.show(query, |state| Ok(status(state))).await
}

async fn pause(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(body): Json<PauseHa>,
) -> Result<Response, ApiError> {
    let pause = HealthCommand::PauseHa(body.seconds);
    commit(&api, &requester.request(&body), pause).await
}

async fn resume(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(body): Json<ResumeHa>,
) -> Result<Response, ApiError> {
    let resume = HealthCommand::ResumeHa { force: body.force };
    commit(&api, &requester.request(&body), resume).await
}

async fn commit(
    api: &Api,
    request: &ChangeRequest,
    command: HealthCommand,
) -> Result<Response, ApiError> {
    let decide = |_: &Scoped<'_>| Ok(Decision::once(Command::Health(command.clone())));
    let applied = api.commit(request, 0, decide).await?;
    let view = |state: &Scoped<'_>| Some(status(state));
    Ok(api.written(StatusCode::OK, applied, view).await)
}

fn status(state: &Scoped<'_>) -> HaStatus {
    let silent = state.nodes().filter(|node| state.is_silent(node.id));
    HaStatus {
        pause: view::ha_pause(state),
        silent: silent
            .map(|node| view::named_node(state, node.id))
            .collect(),
    }
}
