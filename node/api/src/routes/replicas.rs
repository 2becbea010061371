//! The replicas of a volume: their number and pool, scrubbing, and recovery.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{
    self, CreateGuest, DiscardReplica, Failover, MoveVolume, RecoverVolume, SetReplicas, Time,
};
use godwit_proto::cluster::{
    Command, Pool, ReplicaChange, ReplicaCommand, SyncState, Volume, VolumeReplica,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    FeatureLevel, NodeNotReady, NotFound, RequestInvalid, Unschedulable, WrongState,
};
use godwit_proto::id::VolumeId;

use super::super::error::ApiError;
use super::super::idempotency::ChangeRequest;
use super::super::object_request::{Action, Update};
use super::super::openapi::{Routes, changes};
use super::super::replica_space::{self, Need};
use super::super::service::{Api, Decision, now};
use super::super::{find, view};
use crate::access::Scoped;

/// How long a request to discard a replica waits for the others to be confirmed, and how often it checks.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRM_POLL: Duration = Duration::from_millis(20);

pub(super) fn routes(routes: Routes) -> Routes {
    let about =
        |id, summary| changes::<api::Volume>(id, summary).fails(&[WrongState, FeatureLevel]);
    routes
        .put(
            "/v1/volumes/{volume}/replicas",
            set,
            about(
                "setVolumeReplicas",
                "Sets the number of replicas of a local volume.",
            ),
        )
        .note("Replicas are added or removed in the background. The volume's `replication` shows the progress.")
        .fails(&[Unschedulable])
        .post(
            "/v1/volumes/{volume}/move",
            move_to_pool,
            about("moveVolume", "Moves a volume to another local pool."),
        )
        .note("The move is complete when `replication.moving_to` is absent. To cancel it, move the volume to its previous pool.")
        .fails(&[Unschedulable])
        .post(
            "/v1/volumes/{volume}/scrub",
            scrub,
            about(
                "scrubVolume",
                "Checks a volume for damage, and repairs it from an intact replica.",
            ),
        )
        .note("The scrub is complete when `replication.scrubbing` is false and `replication.scrubs` has increased.")
        .post(
            "/v1/volumes/{volume}/clear-damage",
            clear_damage,
            about(
                "clearVolumeDamage",
                "Stops reporting the damage that scrubs have found.",
            ),
        )
        .note("This changes no data. The next scrub reports a damaged region again unless it has been written since.")
        .post(
            "/v1/volumes/{volume}/discard-replica",
            discard,
            about(
                "discardReplica",
                "Deletes a replica other than the primary.",
            ),
        )
        .note("The nodes of the other replicas must confirm their copies first. If the volume then has too few replicas, a new one is added.")
        .fails(&[NodeNotReady])
        .post(
            "/v1/volumes/{volume}/recover",
            recover,
            about(
                "recoverVolume",
                "Makes a stale replica the current one, and loses newer writes.",
            ),
        )
        .note("Without `force`, the request changes nothing, and its error reports the age of the data.")
}

async fn set(
    api: Api,
    Update(name, asked, request): Update<SetReplicas>,
) -> Result<Response, ApiError> {
    check_space(&api, false, |state| {
        Need::to_grow(state, state.resolve(&name)?, request.replicas)
    })
    .await?;
    change(&api, &asked, &name, |_, _| {
        Ok(ReplicaChange::SetWanted(request.replicas))
    })
    .await
}

async fn move_to_pool(
    api: Api,
    Update(name, asked, request): Update<MoveVolume>,
) -> Result<Response, ApiError> {
    let pool = |state: &Scoped<'_>| state.resolve::<Pool>(&request.pool).map(|pool| pool.id);
    check_space(&api, false, |state| {
        Ok(Need::to_move(state.resolve(&name)?, pool(state)?))
    })
    .await?;
    change(&api, &asked, &name, |state, _| {
        Ok(ReplicaChange::MovePool(pool(state)?))
    })
    .await
}

async fn scrub(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    change(&api, &asked, &name, |_, _| Ok(ReplicaChange::Scrub)).await
}

async fn clear_damage(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    change(&api, &asked, &name, |_, _| Ok(ReplicaChange::ClearDamage)).await
}

async fn discard(
    api: Api,
    Update(name, asked, request): Update<DiscardReplica>,
) -> Result<Response, ApiError> {
    let chosen = AtomicU64::new(0);
    let applied = api.commit(&asked, 0, |state| {
        let volume = state.resolve::<Volume>(&name)?;
        let least_needed =
            |replica: &VolumeReplica| (!replica.is_usable(), replica.pool != volume.pool);
        let replica = replica_on(state, volume, &request.node, least_needed)?;
        chosen.store(replica.id, Ordering::Relaxed);
        Ok(decision(volume.id, ReplicaChange::Discard(replica.id)))
    });
    let applied = applied.await?;
    // A repeated request has chosen nothing.
    let chosen = chosen.into_inner();
    let is_kept = |state: &Scoped<'_>| {
        let found = state
            .resolve::<Volume>(&name)
            .ok()
            .and_then(Volume::mirrored);
        found.is_some_and(|found| {
            found
                .replicas
                .iter()
                .any(|one| one.id == chosen || one.is_discarded)
        })
    };
    let removed = tokio::time::timeout(CONFIRM_TIMEOUT, async {
        while api.look(is_kept) {
            tokio::time::sleep(CONFIRM_POLL).await;
        }
    });
    removed.await.map_err(|_| {
        let text = format!(
            "the replica on node {} is kept, because the other copies of volume {name} are not confirmed",
            request.node
        );
        CodedError::new(NodeNotReady, text)
            .with_fix("check their nodes; it is deleted when they respond, unless it has become the primary")
    })?;
    Ok(api.written_object::<Volume>(StatusCode::OK, applied).await)
}

async fn recover(
    api: Api,
    Update(name, asked, request): Update<RecoverVolume>,
) -> Result<Response, ApiError> {
    change(&api, &asked, &name, |state, volume| {
        let best = |replica: &VolumeReplica| {
            (
                replica.sync != SyncState::New,
                replica.problem.is_none(),
                replica.since,
            )
        };
        let replica = replica_on(state, volume, &request.node, best)?;
        match request.force {
            true => Ok(ReplicaChange::Recover(replica.id)),
            false => Err(recovery_preview(state, volume, replica)),
        }
    })
    .await
}

/// What a recovery from `replica` would lose, or why it is not possible.
fn recovery_preview(state: &Scoped<'_>, volume: &Volume, replica: &VolumeReplica) -> CodedError {
    const FORCE: &str =
        "bring back a node with an in-sync replica, or use --force to accept the loss";
    let name = &volume.meta.name;
    let subject = format!(
        "the replica of volume {name} on node {}",
        view::named_node(state, replica.node).name
    );
    let is_available =
        view::replication(state, volume).is_some_and(|found| found.in_sync_nodes() > 0);
    let (text, fix) = match (replica.sync, &replica.problem) {
        _ if is_available => (
            format!("volume {name} has a working replica that is in sync"),
            "no recovery is needed",
        ),
        (SyncState::New, _) => (
            format!("{subject} was never copied completely"),
            "choose another replica",
        ),
        _ if !state.holds_lease(replica.node) => (
            format!("{subject} is offline"),
            "start that node, or choose another replica",
        ),
        (_, Some(problem)) => {
            let reason = &problem.reason;
            (
                format!(
                    "{subject} has data of unknown age ({reason}); a recovery uses whatever file is there"
                ),
                FORCE,
            )
        }
        (_, None) => {
            let seconds = now().as_millis().saturating_sub(replica.since.as_millis()) / 1000;
            let age = match seconds {
                0..120 => format!("{seconds} s"),
                120..7200 => format!("{} min", seconds / 60),
                7200..172_800 => format!("{} h", seconds / 3600),
                _ => format!("{} days", seconds / 86_400),
            };
            let text = format!(
                "{subject} was last in sync at {}, so its data is {age} old; a recovery loses all later writes, and \
                 the data may be inconsistent if a resync was interrupted",
                Time::from(replica.since)
            );
            (text, FORCE)
        }
    };
    CodedError::new(WrongState, format!("nothing was changed: {text}")).with_fix(fix)
}

/// The replica on a node. A node has two while the volume moves to another pool; the higher `rank` is chosen then.
fn replica_on<'a, R: Ord>(
    state: &Scoped<'_>,
    volume: &'a Volume,
    node: &str,
    rank: impl Fn(&VolumeReplica) -> R,
) -> Result<&'a VolumeReplica, CodedError> {
    let node = find::node(state, node)?;
    let replicas = volume.replication.iter().flat_map(|found| &found.replicas);
    let found = replicas
        .filter(|replica| replica.node == node.id)
        .max_by_key(|replica| rank(replica));
    found.ok_or_else(|| {
        let name = &volume.meta.name;
        CodedError::new(
            NotFound,
            format!("volume {name} has no replica on node {}", node.meta.name),
        )
        .with_fix(format!("`godwit volume show {name}` lists its replicas"))
    })
}

async fn change(
    api: &Api,
    asked: &ChangeRequest,
    name: &str,
    decide: impl Fn(&Scoped<'_>, &Volume) -> Result<ReplicaChange, CodedError> + Sync,
) -> Result<Response, ApiError> {
    api.change_object::<Volume>(asked, |state| {
        let volume = state.resolve::<Volume>(name)?;
        Ok(decision(volume.id, decide(state, volume)?))
    })
    .await
}

fn decision(volume: VolumeId, change: ReplicaChange) -> Decision {
    Decision::again(Command::Replica(ReplicaCommand { volume, change }))
}

/// The volumes of a new VM. Those that do not exist are reported when it is created.
fn volumes_of<'a>(
    state: &'a Scoped<'_>,
    request: &'a CreateGuest,
) -> impl Iterator<Item = &'a Volume> {
    request
        .disks
        .iter()
        .filter_map(|disk| state.resolve(&disk.volume).ok())
}

/// Checks that the volumes of a new VM can have the replicas that it needs.
pub(super) async fn check_new_guest(
    api: &Api,
    request: &CreateGuest,
    stale: bool,
) -> Result<(), CodedError> {
    if request.replicas.is_none()
        && (request.failover == Failover::Never || request.disks.is_empty())
    {
        return Ok(());
    }
    check_space(api, stale, |state| {
        Need::of_guest(
            state,
            volumes_of(state, request),
            request.failover,
            request.replicas,
        )
    })
    .await
}

/// Checks that the nodes have space for the replicas that a request `needs`.
async fn check_space<N: IntoIterator<Item = Need>>(
    api: &Api,
    stale: bool,
    needs: impl FnOnce(&Scoped<'_>) -> Result<N, CodedError>,
) -> Result<(), CodedError> {
    api.refresh(stale).await?;
    let needs: Vec<_> = api.look(needs)?.into_iter().collect();
    match stale {
        // A stale read must not wait for other nodes.
        true => Ok(()),
        false => replica_space::check(api, &needs).await,
    }
}

/// Rejects a number of replicas that would have no effect.
pub(super) fn check_applicable(
    state: &Scoped<'_>,
    request: &CreateGuest,
) -> Result<(), CodedError> {
    if request.replicas.is_some() && volumes_of(state, request).all(|volume| volume.node.is_none())
    {
        let text = "replicas are only possible in a local pool, and the VM has no disk in one";
        return Err(CodedError::new(RequestInvalid, text).with_fix("omit the number of replicas"));
    }
    Ok(())
}

/// Checks that the volumes of a VM can have the replicas that a new failover policy needs.
pub(crate) async fn check_failover(
    api: &Api,
    guest: &str,
    failover: Failover,
) -> Result<(), CodedError> {
    check_space(api, false, |state| {
        let volumes = state.replicated_volumes(find::guest(state, guest)?);
        Need::of_guest(state, volumes.map(|(volume, _)| volume), failover, None)
    })
    .await
}

/// Checks that a volume that is added to a VM can have the replicas that the VM's failover policy needs.
pub(super) async fn check_new_disk(api: &Api, guest: &str, volume: &str) -> Result<(), CodedError> {
    let policy = |state: &Scoped<'_>| find::guest(state, guest).map(|guest| guest.failover.into());
    let Ok(failover @ Failover::Restart { .. }) = api.look(policy) else {
        return Ok(());
    };
    check_space(api, false, |state| {
        let volume = state.resolve::<Volume>(volume)?;
        Need::of_guest(state, std::iter::once(volume), failover, None)
    })
    .await
}

/// Sets the number of replicas for a VM that was just created. Its volumes are attached by then, so their replicas are placed
/// on the same nodes.
pub(super) async fn set_for_new_guest(
    api: &Api,
    asked: &ChangeRequest,
    first_step: u8,
    request: &CreateGuest,
) -> Result<(), CodedError> {
    let Some(wanted) = request.replicas else {
        return Ok(());
    };
    let volumes: Vec<_> = api.look(|state| {
        let replicated = volumes_of(state, request).filter(|volume| volume.replication.is_some());
        replicated.map(|volume| volume.id).collect()
    });
    for (step, volume) in (first_step..=u8::MAX).zip(volumes) {
        api.commit(asked, step, |_| {
            Ok(decision(volume, ReplicaChange::SetWanted(wanted)))
        })
        .await?;
    }
    Ok(())
}
