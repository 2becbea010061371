//! Join tokens, the rotation of node certificates, and the replacement of the CA.

use axum::http::StatusCode;
use axum::response::Response;
use data_encoding::HEXLOWER;
use godwit_proto::api::{CaStage, CaStatus, CertificateStatus, CreateJoinToken, JoinToken};
use godwit_proto::cluster::{CertificateCommand, Command, Node};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{FeatureLevel, WrongState};

use crate::access::Scoped;
use crate::error::ApiError;
use crate::extract::{Json, Name, NoBody, NoQuery, Query};
use crate::idempotency::Requester;
use crate::openapi::{Routes, answers, changes, shows};
use crate::response::json;
use crate::service::{Api, Decision, ReadQuery};

pub(super) fn routes(routes: Routes) -> Routes {
    let about = |id, summary| changes::<CaStatus>(id, summary).fails(&[WrongState, FeatureLevel]);
    routes
        .get(
            "/v1/cluster/ca",
            show,
            shows::<CaStatus>(
                "showCa",
                "Shows the nodes' certificates, and how far a replacement of the CA has come.",
            ),
        )
        .post(
            "/v1/cluster/ca/replace",
            replace,
            about("replaceCa", "Begins to replace the CA."),
        )
        .note("Both CAs are trusted until the replacement is finished.")
        .post(
            "/v1/cluster/ca/finish",
            finish,
            about("finishCaReplacement", "Stops trusting the old CA."),
        )
        .note("Client certificates from the old CA are rejected afterwards.")
        .post(
            "/v1/nodes/{node}/rotate-certificate",
            rotate,
            about(
                "rotateCertificate",
                "Asks a node to renew its key and certificate.",
            ),
        )
        .note("A node that is down does so when it returns.")
        .post(
            "/v1/cluster/join-tokens",
            create_join_token,
            answers::<JoinToken>(
                201,
                "createJoinToken",
                "Creates a token with which one host can join.",
            )
            .reads()
            .fails(&[WrongState]),
        )
        .note("The token is valid for one hour, while its creator is a cluster administrator. The responding node must be a voter, and must be running when the host joins.")
}

async fn create_join_token(
    api: Api,
    _: NoQuery,
    Json(request): Json<CreateJoinToken>,
) -> Result<Response, ApiError> {
    // A node that is cut off may not know that the caller was revoked.
    api.refresh(false).await?;
    let creator = api.access.token_creator();
    let token = api
        .cluster
        .issue_join_token(request.worker, creator)
        .await?;
    Ok(json(StatusCode::CREATED, &token))
}

fn view(state: &Scoped<'_>) -> CaStatus {
    let awaited = state.awaited_by_ca_replacement();
    let status = |node: &Node| {
        let record = node.current_certificate();
        CertificateStatus {
            node: node.meta.name.clone(),
            generation: record.report.generation,
            issued: record.renewed.into(),
            rotation_pending: record.is_requested,
            api_sha256: HEXLOWER.encode(&record.report.api_digest),
        }
    };
    let mut nodes: Vec<_> = state.nodes().map(status).collect();
    nodes.sort_by(|one, other| one.node.cmp(&other.node));
    CaStatus {
        stage: match &state.settings().ca.replacement {
            None => CaStage::Idle,
            Some(new) if !new.is_issuing => CaStage::Distributing,
            Some(_) if awaited.is_empty() => CaStage::Ready,
            Some(_) => CaStage::Renewing,
        },
        waiting_for: awaited.into_iter().map(Into::into).collect(),
        nodes,
    }
}

async fn show(api: Api, Query(query): Query<ReadQuery>) -> Result<Response, ApiError> {
    api.show(query, |state| Ok(view(state))).await
}

async fn replace(
    api: Api,
    requester: Requester,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    change(&api, &requester, |_| Ok(CertificateCommand::ReplaceCa)).await
}

async fn finish(
    api: Api,
    requester: Requester,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    change(&api, &requester, |_| Ok(CertificateCommand::FinishCa)).await
}

async fn rotate(
    api: Api,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    change(&api, &requester, |state| {
        Ok(CertificateCommand::Rotate(state.resolve::<Node>(&name)?.id))
    })
    .await
}

async fn change(
    api: &Api,
    requester: &Requester,
    command: impl Fn(&Scoped<'_>) -> Result<CertificateCommand, CodedError> + Sync,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| Ok(Decision::again(Command::Certificate(command(state)?)));
    let applied = api.commit(&requester.request(&()), 0, decide).await?;
    Ok(api
        .written(StatusCode::OK, applied, |state| Some(view(state)))
        .await)
}
