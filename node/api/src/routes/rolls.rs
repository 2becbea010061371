//! Rolls and upgrades: start, resume, abort, and the driver's reports.

use axum::response::Response;
use godwit_control_plane::state::upgrade_migration_id;
use godwit_proto::api::{self, ReportRoll, RollReport, StartRoll};
use godwit_proto::cluster::{
    Command, DriverReport, Roll, RollChange, RollCommand, RollOptions, RollStep, VmUpgradeStep,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{Conflict, FeatureLevel, InUse, NotFound, WrongState};
use godwit_proto::id::{NodeId, OperationId};
use godwit_system::random;

use super::super::collection::Collection;
use super::super::error::ApiError;
use super::super::extract::{Json, NoQuery};
use super::super::idempotency::{ChangeRequest, Requester};
use super::super::object_request::{Action, Update};
use super::super::openapi::{Routes, changes, creates};
use super::super::service::{Api, Decision};
use super::super::{find, view};
use super::drains::warn_of_forgotten_vms;
use super::operation_records::{CANCEL, LIST};
use crate::access::Scoped;

impl Collection for Roll {
    fn view(&self, state: &Scoped<'_>) -> api::Roll {
        let nodes = self.nodes.iter().map(|one| api::RollNode {
            node: view::named_node(state, one.id),
            batch: one.batch,
            step: one.step,
            commands_done: one.commands_done,
        });
        let guests = self.vms.iter().filter_map(|(id, step)| {
            let migration = state.migration(upgrade_migration_id(self.id, *id));
            Some(api::RollGuest {
                guest: view::named_guest(state, *id),
                downtime_ms: migration.and_then(|found| view::migration(state, found).blackout_ms),
                skipped: match step {
                    VmUpgradeStep::Moving => return None,
                    VmUpgradeStep::Upgraded => None,
                    VmUpgradeStep::Skipped(reason) => Some(reason.clone()),
                },
            })
        });
        api::Roll {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            ended: self.ended.map(Into::into),
            acknowledged: self.is_acknowledged,
            upgrade: self.options.is_upgrade,
            driver: self.options.driver,
            nodes: nodes.collect(),
            guests: guests.collect(),
            waits_for: self.waits_for.clone(),
            failure: self.error.as_deref().map(Into::into),
        }
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<Roll>("Lists rolls and upgrades.")
        .note("The cluster keeps the last 8.")
        .replaced_by(LIST)
        .show_object::<Roll>("Shows a roll or an upgrade.")
        .post(
            "/v1/rolls",
            start,
            creates::<api::Roll>("startRoll", "Starts a roll or an upgrade."),
        )
        .note("Only one can be unfinished at a time. A roll needs the reports of its driver; an upgrade runs by itself. From feature level 5, an operator may start an upgrade without batches.")
        .fails(&[NotFound, InUse, FeatureLevel])
        .post(
            "/v1/rolls/{roll}/resume",
            resume,
            changes::<api::Roll>("resumeRoll", "Continues a roll with a new driver."),
        )
        .note("The batches must have all pending nodes.")
        .fails(&[WrongState, FeatureLevel])
        .post(
            "/v1/rolls/{roll}/report",
            report,
            changes::<api::Roll>(
                "reportRoll",
                "Requests a step of a roll, or reports its result.",
            ),
        )
        .fails(&[Conflict, FeatureLevel])
        .post(
            "/v1/rolls/{roll}/abort",
            abort,
            changes::<api::Roll>("abortRoll", "Aborts a roll or an upgrade."),
        )
        .note("Drains and migrations in progress continue, and drained nodes stay drained.")
        .replaced_by(CANCEL)
        .fails(&[WrongState, FeatureLevel])
}

async fn start(
    api: Api,
    requester: Requester,
    _: NoQuery,
    Json(request): Json<StartRoll>,
) -> Result<Response, ApiError> {
    let roll = OperationId::from_bytes(random::id()?);
    let decide = |state: &Scoped<'_>| {
        let batches = batches(state, &request)?;
        // An upgrade drains nothing, and a roll waits until a drained node is restored.
        for &node in batches.iter().flatten() {
            if !request.upgrade && !state.is_drained(node) {
                warn_of_forgotten_vms(state, node);
            }
        }
        let change = RollChange::Start(options(&request), batches);
        Ok(Decision::once(Command::Roll(RollCommand { roll, change })))
    };
    let asked = requester.request(&request);
    api.create_object::<Roll>(&asked, decide).await
}

async fn resume(
    api: Api,
    Update(name, asked, request): Update<StartRoll>,
) -> Result<Response, ApiError> {
    let resume = |state: &Scoped<'_>| {
        for node in &state.resolve::<Roll>(&name)?.nodes {
            let has_vms = state.guests_on(node.id).next().is_some();
            if node.step == RollStep::Cordoned || node.step == RollStep::Draining && has_vms {
                warn_of_forgotten_vms(state, node.id);
            }
        }
        Ok(RollChange::Resume(
            options(&request),
            batches(state, &request)?,
        ))
    };
    change(&api, &name, &asked, &resume).await
}

async fn report(
    api: Api,
    Update(name, asked, request): Update<ReportRoll>,
) -> Result<Response, ApiError> {
    let report = |state: &Scoped<'_>| {
        let id = |node: &str| find::node(state, node).map(|node| node.id);
        let report = match &request.report {
            RollReport::RequestDrain { node } => DriverReport::RequestDrain(id(node)?),
            RollReport::RequestCommand { node, index } => {
                DriverReport::RequestCommand(id(node)?, *index)
            }
            RollReport::Succeeded {
                node,
                index,
                went_down,
            } => DriverReport::Succeeded {
                node: id(node)?,
                index: *index,
                went_down: *went_down,
            },
            RollReport::Acknowledge => DriverReport::Acknowledge,
            RollReport::Failed { failure } => {
                DriverReport::Failed(Box::new(failure.clone().into()))
            }
        };
        Ok(RollChange::Driver(request.driver, report))
    };
    change(&api, &name, &asked, &report).await
}

async fn abort(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    change(&api, &name, &asked, &|_| Ok(RollChange::Abort)).await
}

async fn change(
    api: &Api,
    name: &str,
    request: &ChangeRequest,
    change: &(dyn Fn(&Scoped<'_>) -> Result<RollChange, CodedError> + Sync),
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        Ok(Decision::once(Command::Roll(RollCommand {
            roll: state.resolve::<Roll>(name)?.id,
            change: change(state)?,
        })))
    };
    api.change_object::<Roll>(request, decide).await
}

fn options(request: &StartRoll) -> RollOptions {
    RollOptions {
        is_upgrade: request.upgrade,
        driver: request.driver,
        commands: request.commands.clone(),
        timeout_s: request.timeout_seconds,
        settle_s: request.settle_seconds,
        force: request.force,
        stop_blocked_s: request.stop_blocked_seconds,
    }
}

fn batches(state: &Scoped<'_>, request: &StartRoll) -> Result<Vec<Vec<NodeId>>, CodedError> {
    let id = |name: &String| find::node(state, name).map(|node| node.id);
    request
        .batches
        .iter()
        .map(|batch| batch.iter().map(id).collect())
        .collect()
}
