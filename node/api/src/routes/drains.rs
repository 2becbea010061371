//! Drains of nodes: plan, begin, pause, resume, abort, and bring the guests back.

use std::hash::Hasher;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::controller::needs_space;
use godwit_control_plane::plan::{
    Evacuation, evacuate_with, forgotten_by_drain, plan_restore, skipped_by_restore,
};
use godwit_control_plane::scheduler::Space;
use godwit_proto::api::{self, StartDrain, StartRestore};
use godwit_proto::cluster::{
    ClusterCommand, Command, DrainPlan, DrainWay, NodeCommand, ObjectRef, Operation,
    OperationState, PlannedMove,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{NodeId, OperationId};
use xxhash_rust::xxh3::Xxh3Default;

use super::super::collection::Collection;
use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoBody, NoQuery, Query};
use super::super::idempotency::Requester;
use super::super::object_request::Update;
use super::super::service::{Api, Decision, ForceQuery, ReadQuery, shown};
use super::super::{find, space, view};
use super::migrations::{check_terms, dropped_terms, supported_terms};
use crate::access::Scoped;
use godwit_system::random;

impl Collection for Operation {
    fn view(&self, state: &Scoped<'_>) -> api::Operation {
        view::operation(state, self)
    }
}

/// Query parameters for the plan of a drain.
#[derive(Clone, Copy, Debug, Default, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct PlanQuery {
    /// Allow stale data: read the local state of the responding node, even without quorum.
    #[serde(default)]
    stale: bool,
    /// Plan a drain that also moves the node's replicas.
    #[serde(default)]
    move_replicas: bool,
}

pub(in super::super) async fn plan(
    api: Api,
    Query(PlanQuery {
        stale,
        move_replicas,
    }): Query<PlanQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let query = ReadQuery { stale };
    let node = |state: &Scoped<'_>| find::node(state, &name).map(|node| node.id);
    let (_, node) = api.read(query, node).await?;
    // A read of old data must not wait for other nodes.
    let (usage, space) = match query.stale {
        true => (None, Space::default()),
        false => tokio::join!(api.cluster.host_usage(node), async {
            let mut space = space::for_drain(&api, &name, move_replicas).await;
            space::sample_images(&api, &mut space, node, None).await;
            space
        }),
    };
    let guests = usage.map(|usage| usage.guests).unwrap_or_default();
    let status = api.cluster.status();
    let plan = |state: &Scoped<'_>| {
        let planned = evacuate_with(state, &space, node, true, move_replicas);
        Ok(view::drain_plan(
            state,
            &status,
            node,
            &planned,
            digest(&planned),
            (&guests, &space),
            move_replicas,
        ))
    };
    let (revision, plan) = api.read(ReadQuery { stale: true }, plan).await?;
    Ok(shown(query, revision, plan))
}

/// Stands for what a plan does. Forecasts and reasons are not part of it.
fn digest(planned: &Evacuation) -> String {
    let mut digest = Xxh3Default::new();
    for one in &planned.moves {
        digest.write(one.guest.as_bytes());
        digest.write(one.target.as_bytes());
    }
    for blocked in &planned.blocked {
        digest.write(blocked.guest.as_bytes());
    }
    format!("{:016x}", digest.finish())
}

pub(in super::super) async fn begin(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(query): Query<ForceQuery>,
    Json(request): Json<StartDrain>,
) -> Result<Response, ApiError> {
    check_terms(&request.terms)?;
    if request.parallel == Some(0) {
        return Err(ApiError::invalid("parallel must be at least 1"));
    }
    let operation = OperationId::from_bytes(random::id()?);
    let space = space::for_drain(&api, &name, false).await;
    let decide = |state: &Scoped<'_>| {
        let node = find::node(state, &name)?.id;
        let planned = evacuate_with(state, &space, node, false, false);
        if request
            .plan
            .as_ref()
            .is_some_and(|plan| *plan != digest(&planned))
        {
            let error = CodedError::new(
                ErrorCode::Conflict,
                format!("the drain plan for node {name} has changed"),
            );
            return Err(error.with_fix("review the new plan"));
        }
        if request.stop_blocked_seconds.is_some() && state.drain_of(node).is_some() {
            state.access.warn(format!(
                "node {name} was already being drained; that drain now shuts down blocked VMs, and keeps its other options"
            ));
        }
        let stopped_vms =
            (request.stopped_vms || request.move_replicas) && state.supports_offline_migration();
        let moves = planned
            .moves
            .iter()
            .filter(|one| stopped_vms || !one.offline);
        let moves = moves.map(|one| PlannedMove {
            guest: one.guest,
            target: one.target,
            epoch: None,
            departure: None,
        });
        let plan = DrainPlan {
            node,
            operation,
            way: DrainWay::Out,
            terms: supported_terms(state, &request.terms),
            parallel: request.parallel,
            moves: moves.collect(),
        };
        warn_of_forgotten_vms(state, node);
        let drain = NodeCommand::Drain {
            node,
            operation,
            plan: Some(Box::new(plan)),
            use_reserve: query.force,
            stopped_vms,
            move_replicas: request.move_replicas,
            stop_blocked_s: request.stop_blocked_seconds,
        };
        Ok(Decision::again(Command::Node(drain)))
    };
    let applied = api.commit(&requester.request(&request), 0, decide).await?;
    // If the request is repeated, this is the operation of the first time.
    Ok(api
        .written_object_with(StatusCode::ACCEPTED, applied, |state, _: &Operation| {
            dropped_terms(state, &request.terms)
        })
        .await)
}

/// Names the VMs that a new drain of `node` makes its restore forget.
pub(super) fn warn_of_forgotten_vms(state: &Scoped<'_>, node: NodeId) {
    let vms = forgotten_by_drain(state, node);
    let names = Vec::from_iter(vms.iter().map(|guest| guest.meta.name.as_str()));
    if !names.is_empty() {
        state.access.warn(format!(
            "below feature level 5, a restore of node {} knows only its latest drain; use `godwit vm migrate` to bring back the VMs of the previous one: {}",
            view::named_node(state, node).name,
            names.join(", ")
        ));
    }
}

pub(in super::super) async fn pause(
    api: Api,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    let change = |operation| ClusterCommand::PauseOperation { operation };
    change_operation(&api, &name, &requester, "pause", change).await
}

pub(in super::super) async fn resume(
    api: Api,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    let change = |operation| ClusterCommand::ResumeOperation { operation };
    change_operation(&api, &name, &requester, "resume", change).await
}

pub(in super::super) async fn abort(
    api: Api,
    Name(name): Name,
    requester: Requester,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    let change = |operation| ClusterCommand::AbortOperation {
        operation,
        reason: "on request".into(),
    };
    change_operation(&api, &name, &requester, "abort", change).await
}

async fn change_operation(
    api: &Api,
    name: &str,
    requester: &Requester,
    verb: &str,
    change: impl Fn(OperationId) -> ClusterCommand + Sync,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        let operation = state.resolve::<Operation>(name)?;
        if operation.state.is_finished() {
            let how = match operation.state {
                OperationState::Done { .. } => "has already completed",
                _ => "was aborted",
            };
            let text = format!("operation {} {how}", operation.meta.name);
            return Err(CodedError::new(ErrorCode::WrongState, text));
        }
        Ok(Decision::again(Command::Cluster(change(operation.id))))
    };
    let asked = requester.request(&verb);
    api.change_object::<Operation>(&asked, decide).await
}

pub(in super::super) async fn restore(
    api: Api,
    Update(name, asked, request): Update<StartRestore>,
) -> Result<Response, ApiError> {
    check_terms(&request.terms)?;
    let decide = |state: &Scoped<'_>| {
        let node = find::node(state, &name)?;
        let Some(plan) = plan_restore(state, node.id, supported_terms(state, &request.terms))
        else {
            let text = format!("no drain is recorded for node {name}");
            let error = CodedError::new(ErrorCode::WrongState, text);
            return Err(
                error.with_fix("to allow VMs on the node again, run `godwit node uncordon`")
            );
        };
        let (skipped, deferred) = skipped_by_restore(state, node.id);
        if deferred > 0 {
            state.access.warn(format!(
                "one restore migrates at most {} VMs; when it is complete, run `godwit node restore {name}` again for the other {deferred}",
                plan.moves.len()
            ));
        }
        for guest in skipped {
            let reason = state.skip_reason(node.id, guest).text();
            state.access.warn(format!(
                "VM {} does not migrate back: {reason}",
                guest.meta.name
            ));
        }
        let uncordon = Command::Node(NodeCommand::Uncordon {
            node: node.id,
            plan: Some(Box::new(plan)),
        });
        Ok(Decision::again(uncordon))
    };
    let applied = api.commit(&asked, 0, decide).await?;
    let space = space::measure(&api, |state| needs_space(state)).await;
    let view = |state: &Scoped<'_>| match applied.object {
        ObjectRef::Node(id) => returning(state, &space, id),
        _ => None,
    };
    Ok(api.written(StatusCode::ACCEPTED, applied, view).await)
}

pub(in super::super) async fn returns(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let space = space::measure(&api, |state| !query.stale && needs_space(state)).await;
    api.show(query, |state| {
        let node = find::node(state, &name)?.id;
        returning(state, &space, node).ok_or_else(|| {
            let text = format!("no VMs are scheduled to migrate back to node {name}");
            CodedError::new(ErrorCode::NotFound, text)
        })
    })
    .await
}

fn returning(state: &Scoped<'_>, space: &Space, node: NodeId) -> Option<api::Restore> {
    Some(view::returns(state, space, state.restore_plan(node)?))
}
