//! Changes the bridge or the VLAN of a network.

use axum::response::Response;
use godwit_proto::api::{self, ChangeNetwork};
use godwit_proto::cluster::{Command, Network, ResourceCommand};
use godwit_proto::codes::ErrorCode::{FeatureLevel, WrongState};

use crate::error::ApiError;
use crate::object_request::Update;
use crate::openapi::{Routes, changes};
use crate::service::{Api, Decision};

pub(super) fn routes(routes: Routes) -> Routes {
    let about = changes::<api::Network>(
        "changeNetwork",
        "Changes the bridge or the VLAN of a bridged network.",
    );
    routes
        .put("/v1/networks/{network}", change, about)
        .note("No VM on the network may be running.")
        .fails(&[WrongState, FeatureLevel])
}

async fn change(
    api: Api,
    Update(name, asked, request): Update<ChangeNetwork>,
) -> Result<Response, ApiError> {
    api.change_object::<Network>(&asked, |state| {
        let settings = Box::new((request.bridge.clone(), request.vlan));
        let change = ResourceCommand::ChangeNetwork(state.resolve::<Network>(&name)?.id, settings);
        Ok(Decision::again(Command::Resource(change)))
    })
    .await
}
