//! Pools, volumes, networks: create, list, show, delete.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::health;
use godwit_proto::api::{self, CreateVolume, NewPool, PoolKind};
use godwit_proto::cluster::{
    Command, FeatureLevel, Network, Object, ObjectRef, Pool, ResourceCommand, Volume, VolumeContent,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    self, ConfigInvalid, Disk, InUse, NodeNotReady, NotFound, PeerProtocol,
};
use godwit_proto::id::{PoolId, VolumeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::collection::{Collection, Deletable};
use super::super::content::Content;
use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoBody, NoQuery, Query};
use super::super::idempotency::{ChangeRequest, Requester};
use super::super::openapi::{Routes, changes, creates};
use super::super::replica_space::{self, Need};
use super::super::service::{Api, Decision};
use super::super::time_limit::TimeLimit;
use super::super::{find, placing, pool_space, view};
use crate::access::Scoped;
use godwit_system::random;

/// The name of the pool and of the network that a new cluster has.
pub(super) const GIVEN: &str = "default";

impl Collection for Pool {
    fn view(&self, state: &Scoped<'_>) -> api::Pool {
        let mut pool = view::pool(state, self);
        if state.access.is_member() {
            pool.path.clear();
            pool.status
                .retain(|status| pool.nodes.contains(&status.node));
            pool.status
                .iter_mut()
                .for_each(|status| status.failure = None);
        }
        pool
    }
}

impl Deletable for Pool {
    fn delete_command(&self) -> Command {
        Command::Resource(ResourceCommand::DeletePool { id: self.id })
    }
}

impl Collection for Volume {
    fn view(&self, state: &Scoped<'_>) -> api::Volume {
        let mut volume = view::volume(state, self);
        if let Some(found) = &mut volume.replication {
            state.access.freshness().mark_replicas(state, found);
        }
        if !state.access.knows_level_4 {
            volume.file_id = None;
            volume.restored_from = None;
            volume.retained.clear();
        }
        state.access.redacted(volume)
    }

    fn all<'a>(state: &'a Scoped<'_>) -> impl Iterator<Item = &'a Self> {
        let mut volumes: Vec<&'a Self> = state.visible::<Self>().collect();
        volumes.sort_by_key(|volume| volume.public_id());
        volumes.into_iter()
    }
}

impl Collection for Network {
    fn view(&self, state: &Scoped<'_>) -> api::Network {
        view::network(state, self)
    }
}

impl Deletable for Network {
    fn delete_command(&self) -> Command {
        Command::Resource(ResourceCommand::DeleteNetwork { id: self.id })
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    super::rbd::routes(routes)
        .list_objects::<Pool>("Lists pools.")
        .show_object::<Pool>("Shows a pool.")
        .delete_object::<Pool>("Deletes a pool that has no volumes.")
        .fails(&[InUse])
        .post(
            "/v1/pools",
            create_pool,
            creates::<api::Pool>(
                "createPool",
                "Creates a pool in an existing directory, a new file or a Ceph pool.",
            ),
        )
        .note("Nodes that can access the directory are added to the pool's `nodes`.")
        .fails(&[Disk, ErrorCode::FeatureLevel])
        .list_objects::<Volume>("Lists volumes.")
        .show_object::<Volume>("Shows a volume.")
        .delete(
            "/v1/volumes/{volume}",
            delete_volume,
            changes::<api::Volume>("deleteVolume", "Deletes a volume and its image file."),
        )
        .note(
            "The volume is `deleting` until a node has removed the image file. With \
             `keep_image=true`, the volume is removed from the cluster immediately, and the file \
             stays in the pool.",
        )
        .fails(&[InUse])
        .post(
            "/v1/volumes",
            create_volume,
            creates::<api::Volume>(
                "createVolume",
                "Creates a volume, empty or from a disk image.",
            ),
        )
        .note(
            "With `image` or `seed`, the response is sent after the volume's content has been \
             written.",
        )
        .fails(&[
            NotFound,
            NodeNotReady,
            Disk,
            ConfigInvalid,
            PeerProtocol,
            ErrorCode::Unschedulable,
            ErrorCode::FeatureLevel,
        ])
        .list_objects::<Network>("Lists networks.")
        .note("A network's `nodes` lists the nodes that have it.")
        .show_object::<Network>("Shows a network and the nodes that have it.")
        .delete_object::<Network>("Deletes a network that no VM uses.")
        .note("The bridges are not removed.")
        .fails(&[InUse])
        .post(
            "/v1/networks",
            super::networks::create,
            creates::<api::Network>(
                "createNetwork",
                "Creates a NAT network, or one from a bridge on the nodes.",
            ),
        )
        .note(
            "Each node reports whether it has the bridge, and the network's `nodes` lists those \
             that do. VMs on the network run only on those nodes.",
        )
}

async fn create_pool(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<NewPool>,
) -> Result<Response, ApiError> {
    api.access.concerns(None, &request.name);
    let id = PoolId::from_bytes(random::id()?);
    let asked = requester.request(&request);
    let with_options = super::pool_options::creation(id, &request)?;
    if request.kind == PoolKind::Rbd || request.rbd_pool.is_some() || request.ceph.is_some() {
        return super::rbd::create_pool(&api, &asked, id, request).await;
    }
    let is_shared = request.kind == PoolKind::Shared;
    if api.look(|state| asked.done(0, state))?.is_none() && request.size_bytes.is_none() {
        match &*request.path {
            Pool::IN_DATA_DIR => api.look(|state| check_own_pool(state, request.kind))?,
            path => placing::path(&api, "path", path).await?,
        }
        if request.path != Pool::IN_DATA_DIR {
            match api.cluster.mark_pool(request.path.clone(), None).await {
                // This node need not have the directory of a local pool.
                Err(error) if !is_shared && error.code() != ErrorCode::AlreadyExists => {}
                checked => checked?,
            }
        }
    }
    make_way(&api, &asked, |state| {
        let given = state.resolve::<Pool>(GIVEN).ok()?;
        let is_asked = request.name == GIVEN && request.path != Pool::IN_DATA_DIR;
        let is_used = state.volumes().any(|volume| volume.pool == given.id);
        let is_given = given.path == Pool::IN_DATA_DIR && !is_used;
        let is_supported = with_options.is_none() || state.has_level_4();
        (is_asked && is_given && is_supported)
            .then_some(ResourceCommand::DeletePool { id: given.id })
    })
    .await?;
    let applied = api.commit(&asked, 0, |state| {
        check_path_is_free(state, &request)?;
        let create = with_options
            .clone()
            .unwrap_or_else(|| ResourceCommand::CreatePool {
                id,
                name: request.name.clone(),
                kind: request.kind.into(),
                path: request.path.clone(),
            });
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
    Ok(api
        .written_object::<Pool>(StatusCode::CREATED, applied)
        .await)
}

/// The marker reveals other spellings of a directory, but only once a node has written it, and only on that node.
fn check_path_is_free(state: &Scoped<'_>, request: &NewPool) -> Result<(), CodedError> {
    let path = std::path::Path::new(&request.path);
    let mut others = state
        .pools()
        .filter(|pool| pool.rbd.is_none() && pool.meta.name != request.name);
    others
        .find(|pool| *path == pool.path)
        .map_or(Ok(()), |pool| {
            let text = format!(
                "{} already belongs to pool {}",
                request.path, pool.meta.name
            );
            Err(CodedError::new(ErrorCode::AlreadyExists, text)
                .with_fix("choose another directory"))
        })
}

/// Deletes the pool or network that a new cluster was given, if `unused` finds that it gives way to the one that is asked
/// for. Programs that were written for clusters without it may use its name.
pub(super) async fn make_way(
    api: &Api,
    asked: &ChangeRequest,
    unused: impl Fn(&Scoped<'_>) -> Option<ResourceCommand>,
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
fn check_own_pool(state: &Scoped<'_>, kind: PoolKind) -> Result<(), CodedError> {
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

async fn create_volume(
    api: Api,
    time: TimeLimit,
    requester: Requester,
    _: NoQuery,
    Json(mut request): Json<CreateVolume>,
) -> Result<Response, ApiError> {
    request.name = api.access.new_name(&request.name)?;
    let id = VolumeId::from_bytes(random::id()?);
    // Every replica keeps the request's digest, against which guesses of a password could be tested.
    let mut public = request.clone();
    if let Some(seed) = &mut public.seed {
        let secrets = [
            &mut seed.password,
            &mut seed.user_data,
            &mut seed.network_config,
        ];
        for secret in secrets.into_iter().flatten() {
            secret.clear();
        }
    }
    let asked = requester.request(&public);
    let is_done = api.look(|state| asked.done(0, state))?.is_some();
    let content = match is_done {
        false => Content::of(&api, id, &mut request).await?,
        true => None,
    };
    let need = match request.replicas.filter(|_| !is_done) {
        Some(wanted) => {
            api.refresh(false).await?;
            api.look(|state| replicas_needed(state, id, &request, wanted))?
        }
        None => None,
    };
    let warnings = pool_space::check(&api, &request).await;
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
    // Only the finished file shows how much data an image has.
    let fits = replica_space::check(&api, need.as_slice()).await;
    let applied = api.commit(&asked, 0, |state| {
        fits.clone()?;
        let node = request.node.as_deref();
        let node = node.map(|name| find::node(state, name).map(|node| node.id));
        let (node, pool) = (node.transpose()?, state.resolve::<Pool>(&request.pool)?.id);
        if let Some(fault) = node.and_then(|node| health::pool_fault(state, node, pool)) {
            let text = format!(
                "cannot create a volume on this node: {}",
                health::summary(state, fault)
            );
            return Err(
                CodedError::new(Disk, text).with_fix("repair the pool, or choose another node")
            );
        }
        let has_data = request.image.is_some() || request.seed.is_some() || request.content_follows;
        let create = ResourceCommand::CreateVolume {
            replicas: match request.node.is_some()
                && state.feature_level() >= FeatureLevel::COMMITTED
            {
                true => request.replicas.unwrap_or(1),
                false => 0,
            },
            id,
            name: request.name.clone(),
            pool,
            node,
            size_bytes: request.size_bytes,
            content: Some(VolumeContent {
                is_blank: !has_data,
            }),
            image: content
                .as_ref()
                .and_then(Content::image)
                .filter(|_| state.has_level_4()),
        };
        Ok(Decision::again(Command::Resource(create)))
    });
    let applied = applied.await;
    if let Some(content) = &content {
        content.settle(&api, &applied).await;
    }
    let applied = applied?;
    let response = api.written_object_with(StatusCode::CREATED, applied, |_, _: &Volume| warnings);
    Ok(response.await)
}

/// Checks the number of replicas of a new volume, and returns what the additional ones need.
fn replicas_needed(
    state: &Scoped<'_>,
    id: VolumeId,
    request: &CreateVolume,
    wanted: u8,
) -> Result<Option<Need>, CodedError> {
    let pool = state.resolve::<Pool>(&request.pool)?.id;
    let candidates = replica_space::candidates(state, pool, wanted)?;
    let Some(node) = request.node.as_deref().filter(|_| wanted > 1) else {
        return Ok(None);
    };
    if request.content_follows {
        let text = "a volume with content_follows starts with one replica";
        return Err(CodedError::new(ErrorCode::RequestInvalid, text)
            .with_fix("set the number of replicas once its file is in the pool"));
    }
    let primary = find::node(state, node)?.id;
    Ok(Some(Need {
        volume: id,
        name: request.name.clone(),
        primary,
        pool,
        wanted: wanted.into(),
        present: vec![primary],
        candidates,
    }))
}

/// Query parameters for deleting a volume.
#[derive(Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DeleteVolume {
    /// Keep the volume's image file in the pool.
    #[serde(default)]
    keep_image: bool,
}

async fn delete_volume(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(how): Query<DeleteVolume>,
    _: NoBody,
) -> Result<Response, ApiError> {
    let asked = requester.request(&how);
    api.change_object::<Volume>(&asked, |state| {
        let id = state.resolve::<Volume>(&name)?.id;
        let delete = match how.keep_image {
            true => ResourceCommand::DeleteVolume { id },
            false => ResourceCommand::EraseVolume { id },
        };
        Ok(Decision::again(Command::Resource(delete)))
    })
    .await
}
