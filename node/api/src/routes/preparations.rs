//! Prepared drains. Their operations cancel them.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::plan::prepared_moves;
use godwit_control_plane::state::{State, prepare_drain};
use godwit_proto::api::{DrainPreparation, PrepareDrain, VmPreparation};
use godwit_proto::cluster::{ObjectRef, OperationType, Preparation, PreparationChange};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::NodeId;

use super::super::error::ApiError;
use super::super::extract::{Name, Query};
use super::super::object_request::Update;
use super::super::openapi::{Routes, commits, shows};
use super::super::service::{Api, Decision, ReadQuery};
use super::super::view::{named_guest, named_node};
use super::super::{find, space};
use crate::access::Scoped;

pub(super) fn routes(routes: Routes) -> Routes {
    const PATH: &str = "/v1/nodes/{node}/drain-preparation";
    let shown = shows::<DrainPreparation>(
        "showDrainPreparation",
        "Shows how much of a node's drain is prepared.",
    );
    let begun = commits::<DrainPreparation>(
        202,
        "prepareDrain",
        "Copies the disks and memory of a node's VMs to the targets of its drain, while the VMs stay on the node.",
    );
    routes
        .get(PATH, show, shown)
        .post(PATH, begin, begun)
        .note("A repeated request updates the plan and the memory. Cancel the operation to release the copies.")
        .fails(&[ErrorCode::WrongState, ErrorCode::NodeNotReady, ErrorCode::FeatureLevel])
}

async fn begin(
    api: Api,
    Update(name, asked, request): Update<PrepareDrain>,
) -> Result<Response, ApiError> {
    let space = space::for_drain(&api, &name, false).await;
    let decide = |state: &Scoped<'_>| {
        let node = find::node(state, &name)?.id;
        let start = PreparationChange::Start {
            bandwidth: request
                .bandwidth_cap
                .unwrap_or(Preparation::DEFAULT_BANDWIDTH),
            lifetime_s: request
                .lifetime_seconds
                .unwrap_or(Preparation::DEFAULT_LIFETIME_S),
            roll: None,
            moves: prepared_moves(state, &space, node),
        };
        Ok(Decision::again(prepare_drain(node, start)))
    };
    let applied = api.commit(&asked, 0, decide).await?;
    let written = |state: &Scoped<'_>| match applied.object {
        ObjectRef::Node(node) => view(state, node),
        _ => None,
    };
    Ok(api.written(StatusCode::ACCEPTED, applied, written).await)
}

async fn show(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    api.show(query, |state| {
        view(state, find::node(state, &name)?.id).ok_or_else(|| {
            let text = format!("no drain of node {name} is being prepared");
            CodedError::new(ErrorCode::NotFound, text)
        })
    })
    .await
}

fn view(state: &State, node: NodeId) -> Option<DrainPreparation> {
    let preparation = state.preparation(node)?;
    let record = state.open_record(ObjectRef::Node(node), OperationType::DrainPreparation)?;
    let guests = state.readiness(node).into_iter().map(|vm| VmPreparation {
        guest: named_guest(state, vm.guest),
        target: vm.target.map(|target| named_node(state, target)),
        state: vm.stage,
        reason: vm.reason,
        memory_copied: vm.memory_copied.map(Into::into),
    });
    Some(DrainPreparation {
        revision: state.revision().get(),
        node: named_node(state, node),
        operation: record.id.to_string(),
        bandwidth_cap: preparation.bandwidth,
        expires: preparation.expires.into(),
        guests: guests.collect(),
    })
}
