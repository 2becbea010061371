//! Ceph RBD pools: create one, and update its access.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{self, CephAccess, NewPool, PoolKind};
use godwit_proto::cluster::{Command, Pool, RbdPool, ResourceCommand};
use godwit_proto::codes::ErrorCode::{Disk, FeatureLevel};
use godwit_proto::id::PoolId;

use crate::error::ApiError;
use crate::extract::{Json, Name, NoQuery};
use crate::idempotency::{ChangeRequest, Requester};
use crate::openapi::{Routes, changes};
use crate::service::{Api, Decision};

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .put(
            "/v1/pools/{pool}/ceph",
            update_pool,
            changes::<api::Pool>(
                "setCephAccess",
                "Replaces the Ceph configuration and key of an RBD pool.",
            ),
        )
        .note("A running VM uses the previous key until it is migrated or restarted.")
        .fails(&[Disk, FeatureLevel])
}

pub(super) async fn create_pool(
    api: &Api,
    change: &ChangeRequest,
    id: PoolId,
    request: NewPool,
) -> Result<Response, ApiError> {
    let (PoolKind::Rbd, "", Some(pool), Some(access)) =
        (request.kind, &*request.path, request.rbd_pool, request.ceph)
    else {
        return Err(ApiError::invalid(
            "kind rbd requires rbd_pool and ceph; the other kinds require path instead",
        ));
    };
    let create = |rbd| ResourceCommand::CreateRbdPool {
        id,
        name: request.name.clone(),
        rbd,
    };
    commit_access(api, change, pool, access, StatusCode::CREATED, create).await
}

async fn update_pool(
    api: Api,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    Json(access): Json<CephAccess>,
) -> Result<Response, ApiError> {
    let asked = requester.request(&access);
    api.refresh(false).await?;
    let Pool { id, rbd, .. } = api.look(|state| state.resolve::<Pool>(&name).cloned())?;
    let rbd = rbd.ok_or_else(|| ApiError::invalid(format!("pool {name} is not an RBD pool")))?;
    let update = |rbd| ResourceCommand::UpdateRbdPool { id, rbd };
    commit_access(&api, &asked, rbd.pool, access, StatusCode::OK, update).await
}

/// Commits `command` once Ceph has accepted `access` and this node has stored the key.
async fn commit_access(
    api: &Api,
    change: &ChangeRequest,
    pool: String,
    access: CephAccess,
    status: StatusCode,
    command: impl FnOnce(Box<RbdPool>) -> ResourceCommand,
) -> Result<Response, ApiError> {
    if let Some(applied) = api.look(|state| change.done(0, state))? {
        return Ok(api.written_object::<Pool>(status, applied).await);
    }
    let (rbd, mut warnings) = api.cluster.register_ceph(pool, access).await?;
    let command = Command::Resource(command(Box::new(rbd)));
    let applied = api
        .commit(change, 0, |_| Ok(Decision::again(command.clone())))
        .await?;
    if let Command::Resource(ResourceCommand::UpdateRbdPool { id, rbd }) = command {
        let missing = api.cluster.await_ceph_key(id, *rbd).await.join(", ");
        if !missing.is_empty() {
            warnings.push(format!(
                "these nodes have not confirmed the new key: {missing}; keep the previous key valid, and repeat this \
                 command to check again"
            ));
        }
    }
    Ok(api
        .written_object_with(status, applied, |_, _: &Pool| warnings)
        .await)
}
