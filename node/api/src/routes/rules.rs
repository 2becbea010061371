//! Placement rules: create, list, show, delete.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::advice;
use godwit_proto::api::{CreateRule, Rule, labels};
use godwit_proto::cluster::{Command, PlacementRule, ResourceCommand};
use godwit_proto::id::RuleId;

use super::super::collection::{Collection, Deletable};
use super::super::error::ApiError;
use super::super::extract::{Json, NoQuery};
use super::super::idempotency::Requester;
use super::super::openapi::{Routes, creates};
use super::super::service::{Api, Decision};
use crate::access::Scoped;
use godwit_system::random;

impl Collection for PlacementRule {
    fn view(&self, _: &Scoped<'_>) -> Rule {
        self.into()
    }
}

impl Deletable for PlacementRule {
    fn delete_command(&self) -> Command {
        Command::Resource(ResourceCommand::DeleteRule { id: self.id })
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<PlacementRule>("Lists placement rules.")
        .show_object::<PlacementRule>("Shows a placement rule.")
        .delete_object::<PlacementRule>("Deletes a placement rule.")
        .post(
            "/v1/rules",
            create,
            creates::<Rule>("createRule", "Creates a placement rule."),
        )
        .note("The rule applies to future placements. It does not trigger migrations.")
}

async fn create(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreateRule>,
) -> Result<Response, ApiError> {
    let id = RuleId::from_bytes(random::id()?);
    let asked = requester.request(&request);
    let applied = api.commit(&asked, 0, |_| {
        let create = ResourceCommand::CreateRule {
            id,
            name: request.name.clone(),
            guests: labels(&request.guests),
            kind: (&request.rule).into(),
            strength: request.strength.into(),
        };
        Ok(Decision::again(Command::Resource(create)))
    });
    let applied = applied.await?;
    let response = api.written_object_with(
        StatusCode::CREATED,
        applied,
        |state, rule: &PlacementRule| advice::of_rule(state, rule),
    );
    Ok(response.await)
}
