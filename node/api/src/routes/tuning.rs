//! A VM's limits, start priority and pinning.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{self, Tuning};
use godwit_proto::cluster::{Command, Guest, GuestCommand};
use godwit_proto::codes::ErrorCode;

use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoQuery};
use super::super::find;
use super::super::idempotency::Requester;
use super::super::openapi::{Routes, changes};
use super::super::service::{Api, Decision};
use crate::access::Scoped;

pub(super) fn routes(routes: Routes) -> Routes {
    let about = changes::<api::Guest>(
        "setGuestTuning",
        "Changes a VM's limits, start priority or pinning.",
    );
    routes
        .put("/v1/guests/{guest}/tuning", set, about)
        .note("A running VM gets new limits within a second. `usage.limits_error` shows if its node cannot apply them.")
        .fails(&[ErrorCode::Conflict, ErrorCode::FeatureLevel])
}

async fn set(
    api: Api,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<Tuning>,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        let guest = find::guest(state, &name)?;
        Ok(Decision::again(Command::Guest(GuestCommand::Tune {
            guest: guest.id,
            tuning: Box::new(request.over(guest.tuning)),
            expected: Some(guest.meta.revision),
        })))
    };
    let applied = api.commit(&requester.request(&request), 0, decide).await?;
    Ok(api.written_object::<Guest>(StatusCode::OK, applied).await)
}
