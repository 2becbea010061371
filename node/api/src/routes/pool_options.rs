//! The options of local pools: the size of a file-backed pool, and direct I/O.

use axum::response::Response;
use godwit_control_plane::state::check_pool_size;
use godwit_proto::api::{self, ConfigurePool, NewPool, PoolKind};
use godwit_proto::cluster::{Command, Pool, PoolChange, PoolOptions, ResourceCommand};
use godwit_proto::codes::ErrorCode::FeatureLevel;
use godwit_proto::id::PoolId;

use crate::error::ApiError;
use crate::object_request::Update;
use crate::openapi::{Routes, changes};
use crate::service::{Api, Decision};

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .put(
            "/v1/pools/{pool}/options",
            set_options,
            changes::<api::Pool>(
                "setPoolOptions",
                "Grows a file-backed pool, or sets direct I/O or verified reads for a local pool.",
            ),
        )
        .note("The nodes grow the pool afterwards, and report the outcome in its `status`.")
        .fails(&[FeatureLevel])
}

/// The command that creates a pool with options. `None` if the request has none.
pub(super) fn creation(id: PoolId, request: &NewPool) -> Result<Option<ResourceCommand>, ApiError> {
    let options = PoolOptions {
        size_bytes: request.size_bytes,
        direct_io: request.direct_io,
        verify_reads: request.verify_reads,
    };
    if options == PoolOptions::default() {
        return Ok(None);
    }
    if request.kind != PoolKind::Local {
        return Err(ApiError::invalid(
            "only a local pool has a size, a choice of direct I/O, or verified reads",
        ));
    }
    // Checked here too, because an unused default pool is deleted before the command is applied.
    if let Some(size) = request.size_bytes {
        check_pool_size(size)?;
        if !request.path.is_empty() {
            return Err(ApiError::invalid("a pool has either a path or a size"));
        }
    }
    let create = PoolChange::Create {
        name: request.name.clone(),
        path: request.path.clone(),
        options,
    };
    Ok(Some(ResourceCommand::ChangePool(id, Box::new(create))))
}

async fn set_options(
    api: Api,
    Update(name, asked, request): Update<ConfigurePool>,
) -> Result<Response, ApiError> {
    api.change_object::<Pool>(&asked, |state| {
        let set = PoolChange::Set {
            size_bytes: request.size_bytes,
            direct_io: request.direct_io,
            verify_reads: request.verify_reads,
        };
        let command = ResourceCommand::ChangePool(state.resolve::<Pool>(&name)?.id, Box::new(set));
        Ok(Decision::again(Command::Resource(command)))
    })
    .await
}
