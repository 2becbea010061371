//! Jobs: list, show, cancel.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_proto::api::{self, JobState};
use godwit_proto::cluster::{BackupCommand, Command, Job, JobPhase, OperationRecord, Task};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{JobId, OperationId};
use godwit_system::random;

use super::super::collection::Collection;
use super::super::error::ApiError;
use super::super::extract::{Name, Query};
use super::super::idempotency::ChangeRequest;
use super::super::object_request::Action;
use super::super::openapi::{About, Routes, changes, commits, shows};
use super::super::service::{Api, Decision, ReadQuery, shown};
use super::super::view::{named_guest, named_node};
use super::operation_records::{CANCEL, LIST};
use crate::access::Scoped;

impl Collection for Job {
    fn view(&self, state: &Scoped<'_>) -> api::Job {
        // A rollback continues until its VM has resumed (OPS-01).
        let record = state.object::<OperationRecord>(OperationId::from_bytes(*self.id.as_bytes()));
        let (phase, result, failure) = match &self.phase {
            JobPhase::Succeeded(_) if record.is_some_and(|found| found.ended.is_none()) => {
                (JobState::Running, None, None)
            }
            JobPhase::Succeeded(result)
                if let Some(error) = record.and_then(|found| found.error.as_deref()) =>
            {
                (JobState::Failed, Some(result), Some(error.into()))
            }
            JobPhase::Queued => (JobState::Queued, None, None),
            JobPhase::Running => (JobState::Running, None, None),
            JobPhase::Succeeded(result) => (JobState::Succeeded, Some(result), None),
            JobPhase::Failed(error) => (JobState::Failed, None, Some((&**error).into())),
        };
        state.access.redacted(api::Job {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            kind: self.task.name().into(),
            guest: self.task.guest().map(|guest| named_guest(state, guest)),
            node: self.node.map(|node| named_node(state, node)),
            state: phase,
            since: self.since.into(),
            attempts: self.attempt,
            progress: None,
            result: result.map(|result| api::JobResult {
                consistency: result.consistency,
                pause_us: result.pause_us,
                read_bytes: result.read_bytes,
                stored_bytes: result.stored_bytes,
                backup: result.backup.clone(),
                notes: result.notes.clone(),
            }),
            failure,
        })
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<Job>("Lists jobs.")
        .note("The cluster keeps the last 1000 finished jobs.")
        .replaced_by(LIST)
        .get(
            "/v1/jobs/{job}",
            show,
            shows::<api::Job>("showJob", "Shows a job and its progress."),
        )
        .post(
            "/v1/jobs/{job}/cancel",
            cancel,
            changes::<api::Job>(
                "cancelJob",
                "Cancels a job, and deletes what it has written.",
            ),
        )
        .fails(&[ErrorCode::WrongState, ErrorCode::FeatureLevel])
        .replaced_by(CANCEL)
}

/// Describes a route that queues a job.
pub(super) fn queues(id: &str, summary: &'static str) -> About {
    use ErrorCode::{AlreadyExists, FeatureLevel, InUse, LimitReached, NotFound, WrongState};
    commits::<api::Job>(202, id, summary).fails(&[
        NotFound,
        AlreadyExists,
        InUse,
        WrongState,
        LimitReached,
        FeatureLevel,
    ])
}

/// Queues the job that `decide` derives from the state.
pub(super) async fn queue(
    api: &Api,
    asked: &ChangeRequest,
    decide: impl Fn(&Scoped<'_>) -> Result<Task, CodedError> + Sync,
) -> Result<Response, ApiError> {
    let id = JobId::from_bytes(random::id()?);
    let create = |state: &Scoped<'_>| {
        let create = BackupCommand::CreateJob(id, Box::new(decide(state)?));
        Ok(Decision::again(Command::Backup(create)))
    };
    let applied = api.commit(asked, 0, create).await?;
    Ok(api
        .written_object::<Job>(StatusCode::ACCEPTED, applied)
        .await)
}

async fn show(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        state
            .resolve::<Job>(&name)
            .map(|job| (job.id, job.node, job.view(state)))
    };
    let (revision, (id, node, mut job)) = api.read(query, find).await?;
    if let Some(node) = node.filter(|_| job.state == JobState::Running && !query.stale) {
        job.progress = api.cluster.job_progress(node, id).await;
    }
    Ok(shown(query, revision, job))
}

async fn cancel(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        let cancel = BackupCommand::CancelJob(state.resolve::<Job>(&name)?.id);
        Ok(Decision::again(Command::Backup(cancel)))
    };
    api.change_object::<Job>(&asked, decide).await
}
