//! Grows a volume (REP-13): its nodes check their files, the resize is committed, and the request waits for its result.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::feature_level::requirement;
use godwit_control_plane::state::State;
use godwit_proto::api::{self, CreateVolume, ResizeVolume};
use godwit_proto::cluster::{
    Applied, Command, GrowthPhase, ObjectRef, PoolKind, ResourceCommand, Volume,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    Cancelled, Disk, FeatureLevel, NodeNotReady, TimedOut, WrongState,
};
use godwit_proto::id::{NodeId, VolumeId};
use tokio::time::{Instant, timeout};

use crate::access::Scoped;
use crate::error::ApiError;
use crate::object_request::Update;
use crate::openapi::{Routes, changes};
use crate::pool_space;
use crate::service::{Api, Decision};
use crate::time_limit::TimeLimit;
use crate::view::named_node;

/// The node syncs the file, which includes what a running VM has not flushed.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(600);
const CONTINUES: &str = "the resize continues; follow it with `godwit operation list`";

/// What precedes the commit.
struct Plan {
    id: VolumeId,
    /// The nodes to prepare. Below level 4 the last one changes a file, so that a rejection by another changes nothing.
    nodes: Vec<NodeId>,
    /// A new volume that would need the same space.
    equivalent: CreateVolume,
    warnings: Vec<String>,
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .put(
            "/v1/volumes/{volume}/size",
            resize_volume,
            changes::<api::Volume>("resizeVolume", "Grows a volume."),
        )
        .note(
            "Volumes cannot shrink. In a local or shared pool, the volume's VM may be running. In an RBD pool it must be \
             stopped, and the RBD image grows when the VM starts.",
        )
        .fails(&[Cancelled, Disk, FeatureLevel, NodeNotReady, TimedOut, WrongState])
}

async fn resize_volume(
    api: Api,
    time: TimeLimit,
    Update(name, asked, request): Update<ResizeVolume>,
) -> Result<Response, ApiError> {
    let size_bytes = request.size_bytes;
    api.refresh(false).await?;
    if let Some(applied) = api.look(|state| asked.done(0, state))? {
        time.lift();
        let applied = await_growth(&api, applied, size_bytes).await?;
        return Ok(api.written_object::<Volume>(StatusCode::OK, applied).await);
    }
    let here = api.cluster.status().node;
    let Plan {
        id,
        nodes,
        equivalent,
        mut warnings,
    } = api.look(|state| plan(state, &name, size_bytes, here))?;
    warnings.extend(pool_space::check(&api, &equivalent).await?);
    // Each step has its own limit. Below level 4, an end between the extension and the commit would leave an oversized file.
    time.lift();
    for node in nodes {
        api.cluster.prepare_growth(node, id, size_bytes).await?;
    }
    let applied = api
        .commit(&asked, 0, |state| {
            Ok(Decision::again(grow(state, id, size_bytes)))
        })
        .await?;
    let applied = await_growth(&api, applied, size_bytes).await?;
    Ok(api
        .written_object_with(StatusCode::OK, applied, |_, _: &Volume| warnings)
        .await)
}

fn grow(state: &State, id: VolumeId, size_bytes: u64) -> Command {
    Command::Resource(match state.has_level_4() {
        true => ResourceCommand::BeginGrowth { id, size_bytes },
        false => ResourceCommand::GrowVolume { id, size_bytes },
    })
}

/// Waits for the entry that gives the volume its size.
async fn await_growth(api: &Api, begun: Applied, size_bytes: u64) -> Result<Applied, CodedError> {
    let (mut changes, deadline) = (api.cluster.changes(), Instant::now() + GROWTH_TIMEOUT);
    while Instant::now() < deadline {
        if let Some(result) = api.look(|state| outcome(state, begun, size_bytes)) {
            return result;
        }
        match timeout(api.options.apply_time, changes.changed()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => break,
            // Without quorum, nothing would change until the deadline.
            Err(_) => api
                .cluster
                .linearize()
                .await
                .map_err(|error| error.with_fix(CONTINUES))?,
        }
    }
    Err(CodedError::new(TimedOut, "the volume's file has not grown yet").with_fix(CONTINUES))
}

/// `None` while the request should wait.
fn outcome(state: &State, begun: Applied, size_bytes: u64) -> Option<Result<Applied, CodedError>> {
    let (ObjectRef::Volume(id), true) = (begun.object, state.has_level_4()) else {
        return Some(Ok(begun));
    };
    if state.revision() < begun.revision {
        return None;
    }
    let Some(volume) = state.volume(id).filter(|volume| !volume.erasing) else {
        return Some(Err(CodedError::new(WrongState, "the volume was deleted")));
    };
    let name = &volume.meta.name;
    let own = volume
        .growth
        .as_ref()
        .filter(|growth| growth.began <= begun.revision);
    Some(match own.map(|growth| &growth.phase) {
        Some(GrowthPhase::Done(revision)) => Ok(Applied {
            revision: begun.revision.max(*revision),
            ..begun
        }),
        _ if volume.size_bytes >= size_bytes => Ok(begun),
        Some(GrowthPhase::Failed(error)) => Err(error.clone()),
        Some(GrowthPhase::Abandoned(_)) => Err(own?.error.clone()?),
        Some(_) if state.growth_node(volume).is_some() => return None,
        Some(_) => Err(CodedError::new(
            NodeNotReady,
            format!("the node with the file of volume {name} is down"),
        )
        .with_fix(CONTINUES)),
        None => Err(
            CodedError::new(WrongState, format!("volume {name} was not resized"))
                .with_fix("try again"),
        ),
    })
}

fn plan(state: &Scoped<'_>, name: &str, size_bytes: u64, here: NodeId) -> Result<Plan, CodedError> {
    let volume = state.resolve::<Volume>(name)?;
    // The leader checks this too, but only after the file has changed.
    if let Some(needed) = requirement(state, &grow(state, volume.id, size_bytes)) {
        return Err(needed.error());
    }
    let checked = state.check_growth(volume, size_bytes);
    checked.map_err(|refusal| refusal.to_coded_error())?;
    let (mut nodes, mut warnings) = (Vec::new(), Vec::new());
    let replicas = volume
        .mirrored()
        .into_iter()
        .flat_map(|found| &found.replicas);
    for replica in replicas.filter(|replica| Some(replica.node) != volume.node) {
        if state.holds_lease(replica.node) && replica.problem.is_none() {
            nodes.push(replica.node);
        } else {
            warnings.push(format!(
                "the replica on node {} is unavailable, and will grow when it is back",
                named_node(state, replica.node).name
            ));
        }
    }
    nodes.extend(file_node(state, volume, here)?);
    Ok(Plan {
        id: volume.id,
        nodes,
        equivalent: CreateVolume {
            node: volume.node.map(|node| node.to_string()),
            ..CreateVolume::new(
                volume.meta.name.as_str(),
                volume.pool.to_string(),
                size_bytes,
            )
        },
        warnings,
    })
}

/// The node that prepares the volume's own file. An RBD volume has none.
fn file_node(
    state: &Scoped<'_>,
    volume: &Volume,
    here: NodeId,
) -> Result<Option<NodeId>, CodedError> {
    let Some(pool) = state
        .pool(volume.pool)
        .filter(|pool| pool.kind != PoolKind::Rbd)
    else {
        return Ok(None);
    };
    // The host of a running VM may have cached the length of a shared file.
    let guest = volume.attached.and_then(|guest| state.guest(guest));
    let host = guest.and_then(|guest| guest.ownership.hosts().next());
    let node = volume
        .node
        .or(host)
        .or_else(|| state.growth_node(volume).filter(|_| state.has_level_4()))
        .or_else(|| pool_space::reached_from(state, pool, here));
    let (cause, fix) = match node {
        Some(node) if state.holds_lease(node) => return Ok(Some(node)),
        Some(node) => (
            format!("node {} is down", named_node(state, node).name),
            "start that node, or wait for the failover",
        ),
        None => (
            format!("no node can access pool {}", pool.meta.name),
            "mount its file system on a node that is ready",
        ),
    };
    let text = format!("cannot resize volume {}: {cause}", volume.meta.name);
    Err(CodedError::new(NodeNotReady, text).with_fix(fix))
}
