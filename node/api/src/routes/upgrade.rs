//! Makes daemons and running VMs use the binary that is installed on their node.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api;
use godwit_proto::cluster::{Command, Migration, MigrationCommand};
use godwit_proto::codes::ErrorCode::{
    FeatureLevel, MigrationLimit, NodeNotReady, PeerProtocol, WrongState,
};
use godwit_proto::id::MigrationId;
use godwit_system::random;

use super::super::error::ApiError;
use super::super::extract::{Name, NoBody, NoQuery};
use super::super::object_request::Action;
use super::super::openapi::{Routes, answers, creates};
use super::super::response::json;
use super::super::service::{Api, Decision, ReadQuery};
use super::super::{find, view};
use crate::access::Scoped;

pub(super) fn routes(routes: Routes) -> Routes {
    let restarts = answers::<api::Node>(
        202,
        "restartNode",
        "Restarts a node's daemon with the installed binary.",
    );
    let upgrades = creates::<api::Migration>(
        "upgradeGuest",
        "Moves a running VM to a new process on its node.",
    );
    routes
        .post("/v1/nodes/{node}/restart", restart, restarts.reads())
        .note("The node checks the binary first. Its VMs keep running. `usage.outdated` shows when it has restarted.")
        .fails(&[WrongState, NodeNotReady, PeerProtocol])
        .post("/v1/guests/{guest}/upgrade", upgrade, upgrades)
        .note("The new process runs the installed binary. This is a migration whose source and target are the same node.")
        .fails(&[WrongState, NodeNotReady, MigrationLimit, FeatureLevel])
}

async fn restart(api: Api, Name(name): Name, _: NoQuery, _: NoBody) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        find::node(state, &name).map(|node| (node.id, view::node(state, node)))
    };
    let (_, (id, node)) = api.read(ReadQuery::default(), find).await?;
    api.cluster.restart(id).await?;
    Ok(json(StatusCode::ACCEPTED, &node))
}

async fn upgrade(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    let migration = MigrationId::from_bytes(random::id()?);
    let decide = |state: &Scoped<'_>| {
        let guest = find::guest(state, &name)?.id;
        let prepare = MigrationCommand::PrepareInPlace { migration, guest };
        Ok(Decision::once(Command::Migration(prepare)))
    };
    api.create_object::<Migration>(&asked, decide).await
}
