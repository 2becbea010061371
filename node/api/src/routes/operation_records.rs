//! Operations of all kinds: list, show, cancel. `/v1/operations` has only drains, as released clients expect.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::state::Cancellation;
use godwit_proto::api::{self, JobProgress, Named, OperationObject, OperationStatus, SkippedVm};
use godwit_proto::cluster::{
    AccessRole, Applied, FeatureLevel, Job, JobPhase, ObjectRef, OperationRecord,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, OperationId};
use serde::Deserialize;

use crate::access::Scoped;
use crate::collection::Collection;
use crate::error::ApiError;
use crate::extract::{Name, Query};
use crate::list::ListQuery;
use crate::object_request::Action;
use crate::openapi::{Routes, commits, lists, shows};
use crate::service::{Api, Decision, ReadQuery, shown};
use crate::view::named_guest;

/// The routes that replace those for one kind of operation.
pub(crate) const LIST: &str = "GET /v1/operation-records";
pub(crate) const CANCEL: &str = "POST /v1/operation-records/{operation-record}/cancel";

/// An operation must stay readable while its node does not respond.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
const PAGE_BYTES: u64 = 4096;

impl Collection for OperationRecord {
    fn view(&self, state: &Scoped<'_>) -> api::OperationRecord {
        let progress = state.progress(self);
        let job = self
            .subject
            .id_of::<Job>()
            .and_then(|id| state.object::<Job>(id));
        let node = job.and_then(|job| job.node).map(ObjectRef::Node);
        let objects = self
            .objects
            .iter()
            .copied()
            .chain(node)
            .filter_map(|object| {
                let Named { id, name } = named(state, object)?;
                let kind = object.kind().into();
                Some(OperationObject { kind, id, name })
            });
        let skipped = self.skipped.iter().flat_map(|skipped| &skipped.first);
        let skipped = skipped.map(|&(id, reason)| SkippedVm {
            guest: named_guest(state, id),
            reason,
        });
        state.access.redacted(api::OperationRecord {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            kind: self.kind.name().into(),
            state: match self.error.as_deref().map(CodedError::code) {
                Some(ErrorCode::Cancelled) => OperationStatus::Canceled,
                Some(_) => OperationStatus::Failed,
                None if self.ended.is_some() => OperationStatus::Succeeded,
                None => OperationStatus::Running,
            },
            ended: self.ended.map(Into::into),
            failure: self.error.as_deref().map(Into::into),
            skipped_vms: skipped.collect(),
            skipped_total: self.skipped.as_ref().map(|skipped| skipped.total),
            objects: objects.collect(),
            parent: self
                .parent
                .and_then(|id| named(state, ObjectRef::OperationRecord(id))),
            requester: self.requester.clone(),
            phase: progress.as_ref().map(|found| found.phase.into()),
            percent: progress.as_ref().and_then(|found| found.percent),
            progress: None,
            waits_for: progress.map(|found| found.waits_for).unwrap_or_default(),
            cancelable: self.ended.is_none() && cancellation(state, self).is_ok(),
        })
    }

    fn find<'a>(state: &'a Scoped<'_>, name: &str) -> Result<&'a Self, CodedError> {
        check_level(state)?;
        state.resolve(name).or_else(|missing| {
            // The operations of the cluster are listed whatever the current project.
            let found = state.object_named::<Self>(name);
            found
                .filter(|found| !found.is_in_project && state.sees(*found))
                .ok_or(missing)
        })
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    use ErrorCode::{Conflict, FeatureLevel, WrongState};
    type Document = api::OperationRecord;
    routes
        .get(
            "/v1/operation-records",
            list,
            lists::<Document>(
                "listOperationRecords",
                "Lists current and recent operations of all kinds.",
            )
            .without("node"),
        )
        .fails(&[FeatureLevel])
        .get(
            "/v1/operation-records/{operation-record}",
            show,
            shows::<Document>(
                "showOperationRecord",
                "Shows an operation and its progress.",
            ),
        )
        .note("A name selects the latest operation with that name.")
        .fails(&[FeatureLevel])
        .post(
            "/v1/operation-records/{operation-record}/cancel",
            cancel,
            commits::<Document>(202, "cancelOperationRecord", "Cancels an operation."),
        )
        .note("It needs the same role as the route for that kind of operation. A name must match only one running operation.")
        .fails(&[Conflict, WrongState, FeatureLevel, ErrorCode::TimedOut])
}

async fn list(api: Api, Query(query): Query<ListQuery>) -> Result<Response, ApiError> {
    query.without_node()?;
    api.list::<OperationId, _>(&query, |state, part| {
        check_level(state)?;
        Ok(part.take(OperationRecord::all(state), |record| record.view(state)))
    })
    .await
}

async fn show(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        OperationRecord::find(state, &name).map(|found| (found.subject, found.view(state)))
    };
    let (revision, (subject, mut record)) = api.read(query, find).await?;
    if record.ended.is_none() && !query.stale {
        let live = tokio::time::timeout(PROGRESS_TIMEOUT, live_progress(&api, subject));
        record.progress = live.await.ok().flatten();
        record.percent = record
            .progress
            .as_ref()
            .and_then(percent)
            .or(record.percent);
    }
    Ok(shown(query, revision, record))
}

async fn cancel(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let (id, found) = api.look(|state| {
        find_running(state, &name).map(|record| (record.id, cancellation(state, record)))
    })?;
    let revision = if let Ok(Cancellation::Migration(migration)) = found {
        super::migrations::cancel_and_confirm(&api, migration).await?;
        api.look(|state| state.revision())
    } else {
        // Errors are reported only here, so that a repeated request gets its first response.
        let decide =
            |state: &Scoped<'_>| match cancellation(state, state.resolve(&id.to_string())?)? {
                Cancellation::Command(command) => Ok(Decision::again(*command)),
                Cancellation::Migration(_) => Err(CodedError::new(
                    ErrorCode::Conflict,
                    "the operation has changed",
                )
                .with_fix("try again")),
            };
        let applied = api.commit(&asked, 0, decide).await?;
        applied.revision
    };
    let object = ObjectRef::OperationRecord(id);
    Ok(api
        .written_object::<OperationRecord>(StatusCode::ACCEPTED, Applied { revision, object })
        .await)
}

/// An empty list would claim that nothing is in progress.
fn check_level(state: &Scoped<'_>) -> Result<(), CodedError> {
    let (level, needed) = (state.feature_level(), FeatureLevel::OPERATIONS);
    if level >= needed {
        return Ok(());
    }
    let text = format!(
        "operation records require feature level {needed}, but the cluster is at level {level}"
    );
    Err(CodedError::new(ErrorCode::FeatureLevel, text).with_fix(
        "upgrade and start all nodes; until then, use `godwit job` and `godwit migration`",
    ))
}

/// The only running operation that `name` can mean, or else the latest one.
fn find_running<'a>(state: &'a Scoped<'_>, name: &str) -> Result<&'a OperationRecord, CodedError> {
    let latest = OperationRecord::find(state, name)?;
    if name.parse().ok() == Some(latest.id) {
        return Ok(latest);
    }
    let running: Vec<_> = state
        .open_records()
        .filter(|record| record.meta.name == latest.meta.name && state.sees(*record))
        .collect();
    match running[..] {
        [] => Ok(latest),
        [only] => Ok(only),
        _ => {
            let text = format!("{} operations named {name} are running", running.len());
            Err(CodedError::new(ErrorCode::Conflict, text)
                .with_fix("use an ID from `godwit operation list`"))
        }
    }
}

/// What cancels an operation, if the caller may do that.
fn cancellation(state: &Scoped<'_>, record: &OperationRecord) -> Result<Cancellation, CodedError> {
    let found = state
        .cancellation(record)
        .map_err(|refusal| refusal.to_coded_error())?;
    match &found {
        Cancellation::Command(command) => state
            .authorize(&state.access.grants, command)
            .map_err(|refusal| refusal.to_coded_error())?,
        Cancellation::Migration(_) => {
            state
                .access
                .require("canceling a migration", AccessRole::Operator, None)?;
        }
    }
    Ok(found)
}

/// `None` if the caller may not see the object.
fn named(state: &Scoped<'_>, object: ObjectRef) -> Option<Named> {
    let id = object.id().filter(|_| state.sees_reference(object))?;
    let name = state.object_name(object).unwrap_or(&id).into();
    Some(Named { id, name })
}

async fn live_progress(api: &Api, subject: ObjectRef) -> Option<JobProgress> {
    match subject {
        ObjectRef::Job(id) => {
            let is_working = |job: &&Job| job.phase == JobPhase::Running && !job.is_written;
            let node = api.look(|state| state.object::<Job>(id).filter(is_working)?.node)?;
            api.cluster.job_progress(node, id).await
        }
        ObjectRef::Migration(id) => memory_progress(api, id).await,
        _ => None,
    }
}

/// The memory that the current round does not have to send any more.
async fn memory_progress(api: &Api, id: MigrationId) -> Option<JobProgress> {
    #[derive(Deserialize)]
    struct Sample {
        phase: String,
        round: u32,
        remaining_pages: u64,
    }
    let total_bytes = api.look(|state| {
        let migration = state
            .migration(id)
            .filter(|found| !found.offline && !state.is_copying_disks(found))?;
        Some(state.guest(migration.guest)?.template.memory_bytes)
    })?;
    let sample: Sample = serde_json::from_str(&api.cluster.progress(id).await.ok()??).ok()?;
    Some(JobProgress {
        step: match sample.phase.as_str() {
            "copying" => format!("round {}", sample.round),
            "post-copy" => "sending the remaining memory".into(),
            "recovering" => "reconnecting".into(),
            _ => return None,
        },
        done_bytes: total_bytes.saturating_sub(sample.remaining_pages.saturating_mul(PAGE_BYTES)),
        total_bytes,
    })
}

fn percent(progress: &JobProgress) -> Option<u8> {
    let percent = progress
        .done_bytes
        .saturating_mul(100)
        .checked_div(progress.total_bytes)?;
    percent.min(100).try_into().ok()
}
