//! Rebalances: plan, start, pause, resume, abort.

use axum::response::Response;
use godwit_control_plane::plan::rebalance::{Proposal, Request, make_room};
use godwit_control_plane::state::not_found;
use godwit_proto::api::{self, RebalancePlan, StartRebalance, Strategy};
use godwit_proto::cluster::{
    Command, MoveOutcome, Owner, Rebalance, RebalanceCommand, RebalanceMove,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::RebalanceId;
use godwit_system::random;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::collection::Collection;
use super::super::error::ApiError;
use super::super::extract::{Json, NoQuery, Query};
use super::super::idempotency::{ChangeRequest, Requester};
use super::super::object_request::Action;
use super::super::openapi::{Routes, changes, creates, shows};
use super::super::rebalancer::Figures;
use super::super::service::{Api, Decision, ReadQuery, now, shown};
use super::super::{find, view};
use super::operation_records::{CANCEL, LIST};
use crate::access::Scoped;

impl Collection for Rebalance {
    fn view(&self, state: &Scoped<'_>) -> api::Rebalance {
        view::rebalance(state, self)
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    const FAILS: &[ErrorCode] = &[ErrorCode::WrongState, ErrorCode::FeatureLevel];
    routes
        .get(
            "/v1/cluster/rebalance",
            plan,
            shows::<RebalancePlan>(
                "planRebalance",
                "Shows the migrations that would improve the placement of VMs.",
            ),
        )
        .note("The nodes are asked for their load. No VM is affected.")
        .fails(&[ErrorCode::NotFound, ErrorCode::WrongState])
        .list_objects::<Rebalance>("Lists rebalances.")
        .note("The cluster keeps the last 64, and the automatic ones of the last hour.")
        .replaced_by(LIST)
        .show_object::<Rebalance>("Shows a rebalance.")
        .post(
            "/v1/rebalances",
            start,
            creates::<api::Rebalance>("startRebalance", "Carries out the migrations of a plan."),
        )
        .note("Only one rebalance can be unfinished at a time.")
        .fails(&[
            ErrorCode::NotFound,
            ErrorCode::WrongState,
            ErrorCode::FeatureLevel,
        ])
        .post(
            "/v1/rebalances/{rebalance}/pause",
            pause,
            changes::<api::Rebalance>("pauseRebalance", "Pauses a rebalance."),
        )
        .note("No new migrations start. Migrations in progress continue.")
        .fails(FAILS)
        .post(
            "/v1/rebalances/{rebalance}/resume",
            resume,
            changes::<api::Rebalance>("resumeRebalance", "Resumes a paused rebalance."),
        )
        .fails(FAILS)
        .post(
            "/v1/rebalances/{rebalance}/abort",
            abort,
            changes::<api::Rebalance>("abortRebalance", "Aborts a rebalance."),
        )
        .note(
            "Migrations in progress continue, and VMs that have migrated stay on their new nodes.",
        )
        .replaced_by(CANCEL)
        .fails(FAILS)
}

/// Query parameters for a rebalancing plan.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PlanQuery {
    /// With `pack`, the plan also empties nodes. Defaults to the cluster's placement strategy.
    strategy: Option<Strategy>,
    /// Also move VMs that are in their cooldown.
    #[serde(default)]
    force: bool,
    /// Plan only the migrations after which this stopped VM can start.
    make_room_for: Option<String>,
    /// With `make_room_for`, the node on which the VM is to start.
    node: Option<String>,
}

async fn plan(api: Api, Query(mut query): Query<PlanQuery>) -> Result<Response, ApiError> {
    if query.node.is_some() && query.make_room_for.is_none() {
        return Err(ApiError::invalid("node requires make_room_for"));
    }
    api.refresh(false).await?;
    if let Some(name) = &mut query.make_room_for {
        *name = api.look(|state| find::guest(state, name).map(|guest| guest.meta.name.clone()))?;
    }
    let plan = move |figures: &Figures| {
        Ok::<_, CodedError>((
            figures.state.revision(),
            view::rebalance_plan(figures, propose(figures, &query)?),
        ))
    };
    let (revision, plan) = Figures::collect(&api.cluster).await.with(plan).await??;
    Ok(shown(ReadQuery::default(), revision, plan))
}

fn propose(figures: &Figures, query: &PlanQuery) -> Result<Proposal, CodedError> {
    let state = &figures.state;
    let Some(name) = &query.make_room_for else {
        let usual = Request::new(state, now());
        let pack = query
            .strategy
            .map_or(usual.pack, |strategy| strategy == Strategy::Pack);
        return Ok(figures.plan(Request {
            pack,
            ignores_cooldown: query.force,
            ..usual
        }));
    };
    let guest = state
        .guest_named(name)
        .ok_or_else(|| not_found::<godwit_proto::cluster::Guest>(name))?;
    if guest.ownership.owner != Owner::Nobody {
        return Err(CodedError::new(
            ErrorCode::WrongState,
            format!("VM {} is already started", guest.meta.name),
        ));
    }
    let node = query
        .node
        .as_deref()
        .map(|node| find::node(state, node))
        .transpose()?;
    let moves = make_room(
        state,
        (&figures.space, &figures.loads),
        guest,
        node.map(|node| node.id),
    );
    Ok(Proposal {
        moves,
        notes: Vec::new(),
    })
}

async fn start(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<StartRebalance>,
) -> Result<Response, ApiError> {
    let id = RebalanceId::from_bytes(random::id()?);
    let loads = Figures::collect(&api.cluster).await.loads;
    let decide = |state: &Scoped<'_>| {
        let moves = request.moves.iter().map(|one| {
            let (source, target) = (
                find::node(state, &one.source)?.id,
                find::node(state, &one.target)?.id,
            );
            Ok(RebalanceMove {
                guest: find::guest(state, &one.guest)?.id,
                source,
                target,
                reason: one.reason,
                detail: one.detail.clone(),
                expected_gain: one.expected_gain_permille,
                wait_before: loads.wait(source).zip(loads.wait(target)).map(Into::into),
                actual_gain: None,
                outcome: MoveOutcome::Pending,
            })
        });
        let moves = moves.collect::<Result<_, CodedError>>()?;
        Ok(Decision::once(Command::Rebalance(
            RebalanceCommand::Start {
                id,
                automatic: false,
                moves,
            },
        )))
    };
    let asked = requester.request(&request);
    api.create_object::<Rebalance>(&asked, decide).await
}

async fn pause(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    change(&api, &name, &asked, RebalanceCommand::Pause).await
}

async fn resume(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    change(&api, &name, &asked, RebalanceCommand::Resume).await
}

async fn abort(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    change(&api, &name, &asked, RebalanceCommand::Abort).await
}

async fn change(
    api: &Api,
    name: &str,
    asked: &ChangeRequest,
    command: fn(RebalanceId) -> RebalanceCommand,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        let id = state.resolve::<Rebalance>(name)?.id;
        Ok(Decision::once(Command::Rebalance(command(id))))
    };
    api.change_object::<Rebalance>(asked, decide).await
}
