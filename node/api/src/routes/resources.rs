//! Pools, volumes, networks: create, show, delete.

use axum::extract::State as Of;
use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::state::State;
use godwit_network::BRIDGE;
use godwit_proto::api::{CreateNetwork, CreatePool, CreateVolume, PoolKind};
use godwit_proto::cluster::{Applied, Command, ObjectRef, Pool, ResourceCommand, VolumeContent};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NetworkId, PoolId, VolumeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::content::Content;
use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoBody, NoQuery, Query};
use super::super::idempotency::{ChangeRequest, Requester};
use super::super::list::ListQuery;
use super::super::service::{Api, Decision, ReadQuery};
use super::super::time_limit::TimeLimit;
use super::super::{find, placing, room, view};
use godwit_system::random;

/// The name of the pool and of the network that a new cluster has.
const GIVEN: &str = "default";

/// Routes to list and show a kind of resource, and to delete it with `$delete`.
macro_rules! resource {
    ($kind:ident, $all:ident, $reference:path $(, $delete:ident)?) => {
        pub(in super::super) mod $kind {
            use super::*;

            pub(in super::super::super) async fn list(
                Of(api): Of<Api>,
                Query(query): Query<ListQuery>,
            ) -> Result<Response, ApiError> {
                query.without_node()?;
                api.list(&query, |state, part| {
                    Ok(part.take(state.$all(), |one| view::$kind(state, one)))
                })
                .await
            }

            pub(in super::super::super) async fn show(
                Of(api): Of<Api>,
                Query(query): Query<ReadQuery>,
                Name(name): Name,
            ) -> Result<Response, ApiError> {
                api.show(query, |state| {
                    find::$kind(state, &name).map(|one| view::$kind(state, one))
                })
                .await
            }

            $(pub(in super::super::super) async fn delete(
                Of(api): Of<Api>,
                Name(name): Name,
                requester: Requester,
                _: NoQuery,
                _: NoBody,
            ) -> Result<Response, ApiError> {
                let asked = requester.request(&());
                let applied = api.commit(&asked, 0, |state| {
                    let id = find::$kind(state, &name)?.id;
                    let delete = ResourceCommand::$delete { id };
                    Ok(Decision::again(Command::Resource(delete)))
                });
                let applied = applied.await?;
                Ok(written(&api, StatusCode::OK, applied).await)
            })?

            pub(super) async fn written(
                api: &Api,
                status: StatusCode,
                applied: Applied,
            ) -> Response {
                let view = |state: &State| match applied.object {
                    $reference(id) => state.$kind(id).map(|one| view::$kind(state, one)),
                    _ => None,
                };
                api.written(status, applied, view).await
            }
        }
    };
}

resource!(pool, pools, ObjectRef::Pool, DeletePool);
resource!(volume, volumes, ObjectRef::Volume);
resource!(network, networks, ObjectRef::Network, DeleteNetwork);

pub(in super::super) async fn create_pool(
    Of(api): Of<Api>,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreatePool>,
) -> Result<Response, ApiError> {
    let id = PoolId::from_bytes(random::id()?);
    let asked = requester.request(&request);
    let is_shared = request.kind == PoolKind::Shared;
    if api.look(|state| asked.done(0, state))?.is_none() {
        match &*request.path {
            Pool::IN_DATA_DIR => api.look(|state| check_own_pool(state, request.kind))?,
            path => placing::path(&api, "path", path).await?,
        }
        if is_shared {
            api.cluster.mark_pool(request.path.clone(), None).await?;
        }
    }
    make_way(&api, &asked, |state| {
        let given = find::pool(state, GIVEN).ok()?;
        let is_asked = request.name == GIVEN && request.path != Pool::IN_DATA_DIR;
        let is_used = state.volumes().any(|volume| volume.pool == given.id);
        let is_given = given.path == Pool::IN_DATA_DIR && !is_used;
        (is_asked && is_given).then_some(ResourceCommand::DeletePool { id: given.id })
    })
    .await?;
    let applied = api.commit(&asked, 0, |_| {
        let create = ResourceCommand::CreatePool {
            id,
            name: request.name.clone(),
            kind: request.kind.into(),
            path: request.path.clone(),
        };
        Ok(Decision::again(Command::Resource(create)))
    });
    let applied = applied.await?;
    if let (true, ObjectRef::Pool(id)) = (is_shared, applied.object) {
        let marked = api.cluster.mark_pool(request.path.clone(), Some(id)).await;
        marked.map_err(|mut error| {
            let name = &request.name;
            error.message = format!(
                "pool {name} was created, but no node can access it: {}",
                error.message
            );
            error.with_fix("delete the pool and create it again")
        })?;
    }
    Ok(pool::written(&api, StatusCode::CREATED, applied).await)
}

/// Deletes the pool or network that a new cluster was given, if `unused` finds that it gives way to the one that is asked
/// for. Programs that were written for clusters without it may use its name.
async fn make_way(
    api: &Api,
    asked: &ChangeRequest,
    unused: impl Fn(&State) -> Option<ResourceCommand>,
) -> Result<(), CodedError> {
    if api.look(|state| asked.done(0, state))?.is_some() {
        return Ok(());
    }
    let Some(delete) = api.look(&unused) else {
        return Ok(());
    };
    let delete = || Ok(Decision::again(Command::Resource(delete.clone())));
    api.commit(asked, 1, |_| delete()).await.map(drop)
}

/// Refuses a pool in the nodes' data directories that all nodes would have to share, and a second one there.
fn check_own_pool(state: &State, kind: PoolKind) -> Result<(), CodedError> {
    if kind == PoolKind::Shared {
        let text = "a pool in a node's data directory is local and cannot be shared";
        return Err(CodedError::new(ErrorCode::RequestInvalid, text)
            .with_fix("specify the absolute path of a directory mounted on all nodes"));
    }
    let mut pools = state.pools();
    match pools.find(|pool| pool.path == Pool::IN_DATA_DIR) {
        None => Ok(()),
        Some(pool) => {
            let text = format!(
                "pool {} already uses the nodes' data directories",
                pool.meta.name
            );
            Err(CodedError::new(ErrorCode::AlreadyExists, text)
                .with_fix("use that pool, or give the new one an absolute path"))
        }
    }
}

pub(in super::super) async fn create_volume(
    Of(api): Of<Api>,
    time: TimeLimit,
    requester: Requester,
    _: NoQuery,
    Json(mut request): Json<CreateVolume>,
) -> Result<Response, ApiError> {
    let id = VolumeId::from_bytes(random::id()?);
    let asked = requester.request(&request);
    let is_done = api.look(|state| asked.done(0, state))?.is_some();
    let content = match is_done {
        false => Content::of(&api, id, &mut request).await?,
        true => None,
    };
    let warnings = room::check(&api, &request).await;
    let warnings = match is_done {
        false => warnings?,
        // It was made when this was asked for first.
        true => warnings.unwrap_or_default(),
    };
    if let Some(content) = &content {
        // An image may have to come from another node first.
        time.lift();
        request.size_bytes = content.make(&api).await?;
    }
    let applied = api.commit(&asked, 0, |state| {
        let node = request.node.as_deref();
        let node = node.map(|name| find::node(state, name).map(|node| node.id));
        let create = ResourceCommand::CreateVolume {
            id,
            name: request.name.clone(),
            pool: find::pool(state, &request.pool)?.id,
            node: node.transpose()?,
            size_bytes: request.size_bytes,
        };
        let has_data = request.image.is_some() || request.seed.is_some() || request.content_follows;
        Ok(Decision::again(Command::WithContent {
            command: Box::new(Command::Resource(create)),
            content: VolumeContent {
                is_blank: !has_data,
            },
        }))
    });
    let applied = applied.await;
    if let Some(content) = &content {
        content.settle(&api, &applied).await;
    }
    let applied = applied?;
    let view = |state: &State| match applied.object {
        ObjectRef::Volume(id) => Some((view::volume(state, state.volume(id)?), warnings)),
        _ => None,
    };
    let response = api.written_with_warnings(StatusCode::CREATED, applied, view);
    Ok(response.await)
}

/// Query parameters for deleting a volume.
#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct DeleteVolume {
    /// Keep the volume's image file in the pool.
    #[serde(default)]
    keep_image: bool,
}

pub(in super::super) async fn delete_volume(
    Of(api): Of<Api>,
    Name(name): Name,
    requester: Requester,
    Query(how): Query<DeleteVolume>,
    _: NoBody,
) -> Result<Response, ApiError> {
    let asked = requester.request(&how);
    let applied = api.commit(&asked, 0, |state| {
        let id = find::volume(state, &name)?.id;
        let delete = match how.keep_image {
            true => ResourceCommand::DeleteVolume { id },
            false => ResourceCommand::EraseVolume { id },
        };
        Ok(Decision::again(Command::Resource(delete)))
    });
    Ok(volume::written(&api, StatusCode::OK, applied.await?).await)
}

pub(in super::super) async fn create_network(
    Of(api): Of<Api>,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<CreateNetwork>,
) -> Result<Response, ApiError> {
    let id = NetworkId::from_bytes(random::id()?);
    let asked = requester.request(&request);
    make_way(&api, &asked, |state| {
        let given = find::network(state, GIVEN).ok()?;
        let is_asked = request.name == GIVEN && request.bridge != BRIDGE;
        let mut cards = state.guests().flat_map(|guest| &guest.template.networks);
        let is_used = cards.any(|card| card.network == given.id);
        let is_given = given.bridge == BRIDGE && !is_used;
        (is_asked && is_given).then_some(ResourceCommand::DeleteNetwork { id: given.id })
    })
    .await?;
    let applied = api.commit(&asked, 0, |_| {
        let create = ResourceCommand::CreateNetwork {
            id,
            name: request.name.clone(),
            bridge: request.bridge.clone(),
        };
        Ok(Decision::again(Command::Resource(create)))
    });
    Ok(network::written(&api, StatusCode::CREATED, applied.await?).await)
}
