//! Migrations: begin, show, watch, cancel, forecast.

use godwit_control_plane::scheduler::local_volumes;
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::state::VmAction;
use godwit_migration::options::Options;
use godwit_proto::api::{self, MigrateAndResize};
use godwit_proto::cluster::{
    Command, FeatureLevel, Guest, Migration, MigrationCommand, MigrationPhase, MigrationReason,
    NewSize, Owner,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::Queues;
use godwit_proto::id::{MigrationId, Revision};
use godwit_proto::migrate::{Terms, Transport};
use godwit_proto::settings::GuestConfig;
use schemars::JsonSchema;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::{Instant, timeout};

use super::super::collection::Collection;
use super::super::connection::Connection;
use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoBody, NoQuery, Query};
use super::super::idempotency::Requester;
use super::super::image_savings;
use super::super::lines::respond;
use super::super::progress::{ProgressWatch, after_disks, disk_sample, elapsed_ms};
use super::super::response::{json, raw_json};
use super::super::service::{Api, Decision, ForceQuery, ReadQuery};
use super::super::{find, openapi, placing, space, view};
use crate::access::Scoped;
use godwit_system::random;

/// How often a cancellation is repeated until it is confirmed.
const CANCEL_INTERVAL: Duration = Duration::from_millis(250);

impl Collection for Migration {
    fn view(&self, state: &Scoped<'_>) -> api::Migration {
        state.access.redacted(view::migration(state, self))
    }

    fn find<'a>(state: &'a Scoped<'_>, name: &str) -> Result<&'a Self, CodedError> {
        find::migration(state, name)
    }
}

/// Refuses terms that the source would refuse, before a migration is recorded or a node cordoned.
pub(super) fn check_terms(terms: &Terms) -> Result<(), CodedError> {
    terms.check()?;
    Options::from(terms).check_for_user()
}

/// Drops urgency and transport while older nodes cannot store them. They are only preferences, and
/// must not prevent a drain during an upgrade.
pub(super) fn supported_terms(state: &Scoped<'_>, terms: &Terms) -> Terms {
    Terms {
        urgent: terms.urgent && state.feature_level() >= FeatureLevel::COMMITTED,
        transport: terms.transport.filter(|&transport| {
            let is_implied =
                [transport, state.settings().migration_transport] == [Transport::Quic; 2];
            !is_implied && state.feature_level() >= FeatureLevel::COMMITTED
        }),
        ..terms.clone()
    }
}

/// A warning if [`supported_terms`] drops something.
pub(super) fn dropped_terms(state: &Scoped<'_>, terms: &Terms) -> Vec<String> {
    let is_used = terms.urgent || terms.transport.is_some_and(|one| one != Transport::Quic);
    match is_used && state.feature_level() < FeatureLevel::COMMITTED {
        true => vec!["urgent and transport are ignored below feature level 3".into()],
        false => Vec::new(),
    }
}

pub(in super::super) async fn begin(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(ForceQuery { force }): Query<ForceQuery>,
    Json(request): Json<MigrateAndResize>,
) -> Result<Response, ApiError> {
    check_terms(&request.terms)?;
    let asked = requester.request(&request);
    let id = MigrationId::from_bytes(random::id()?);
    let target = request.target.as_deref();
    let space = space::for_guest(&api, &name).await;
    let turn = api.turns.wait(target).await;
    let applied = api.commit(&asked, 0, |state| {
        let guest = find::guest(state, &name)?;
        state
            .check_conflicts(guest, VmAction::Migrate)
            .map_err(|refusal| refusal.to_coded_error())?;
        if guest.ownership.owner != Owner::Nobody || state.volume_node(guest).is_none() {
            movable(guest)?;
        }
        if let Some(wanted) = request.size {
            if let Some(bytes) = wanted.memory_bytes {
                placing::check_new_memory(&GuestConfig::of(guest).template, bytes)?;
            }
            let size = NewSize {
                vcpus: wanted.vcpus,
                memory_bytes: wanted.memory_bytes,
                queues: wanted.queues.map(Queues::requested),
            };
            let prepare = MigrationCommand::PrepareWithSize {
                migration: id,
                guest: guest.id,
                target: placing::target(state, &space, &size.peak(guest), target)?,
                terms: Box::new(supported_terms(state, &request.terms)),
                size,
                use_reserve: force,
                expected: Some(wanted.revision.map_or(guest.meta.revision, Revision::new)),
            };
            return Ok(Decision {
                command: Command::Migration(prepare),
                again: wanted.revision.is_none(),
            });
        }
        let prepare = MigrationCommand::Prepare {
            migration: id,
            guest: guest.id,
            target: placing::target(state, &space, guest, target)?,
            reason: MigrationReason::Asked,
            terms: supported_terms(state, &request.terms),
            expected: Some(guest.meta.revision),
        };
        let prepare = state.with_own_volumes(guest.id, prepare);
        Ok(Decision::again(Command::Migration(prepare)))
    });
    let applied = applied.await?;
    drop(turn);
    Ok(api
        .written_object_with(StatusCode::CREATED, applied, |state, _: &Migration| {
            dropped_terms(state, &request.terms)
        })
        .await)
}

/// Checked first, so that a guest that cannot move is reported as such, not as a reason of every
/// node.
fn movable(guest: &Guest) -> Result<(), CodedError> {
    let (found, fix) = match guest.ownership.owner {
        Owner::Node { .. } => return Ok(()),
        Owner::Nobody => ("is not running", "start it with `godwit vm start`"),
        Owner::Moving(_) => (
            "is already being migrated",
            "wait for the migration to finish",
        ),
    };
    let message = format!("VM {} {found}", guest.meta.name);
    Err(CodedError::new(ErrorCode::WrongState, message).with_fix(fix))
}

pub(in super::super) async fn cancel(
    api: Api,
    Name(name): Name,
    _: NoQuery,
    _: NoBody,
) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let id = api.look(|state| {
        let found = find::migration(state, &name)?;
        let text = match (found.phase.is_finished(), found.memory_follows) {
            (false, _) => return Ok(found.id),
            (true, true) => "it is too late to cancel: the source has handed the VM over",
            (true, false) => "the migration has already finished",
        };
        Err(CodedError::new(ErrorCode::WrongState, text))
    })?;
    cancel_and_confirm(&api, id).await?;
    let found = api.look(|state| {
        let one = state.migration(id);
        one.map(|one| view::migration(state, one))
    });
    Ok(json(StatusCode::ACCEPTED, &found))
}

/// Succeeds only once the log shows the migration as canceled.
pub(super) async fn cancel_and_confirm(api: &Api, id: MigrationId) -> Result<(), CodedError> {
    let mut changes = api.cluster.changes();
    let deadline = Instant::now() + api.options.request_time / 3;
    while Instant::now() < deadline {
        // Repeated, because a source whose daemon has just restarted does not know its migrations yet.
        let asked = api.cluster.cancel_migration(id).await;
        changes.mark_unchanged();
        api.cluster.linearize().await?;
        if let Some(outcome) = api.look(|state| cancel_outcome(state.migration(id)?)) {
            return outcome;
        }
        asked?;
        if let Ok(Err(_)) = timeout(CANCEL_INTERVAL, changes.changed()).await {
            break;
        }
    }
    let text = "the handover has begun, and the source has not confirmed the cancellation";
    let fix = "the migration may still complete; follow it with `godwit migration watch`";
    Err(CodedError::new(ErrorCode::TimedOut, text).with_fix(fix))
}

/// `None` while the migration is in progress.
fn cancel_outcome(migration: &Migration) -> Option<Result<(), CodedError>> {
    let ended = match &migration.phase {
        MigrationPhase::Prepared | MigrationPhase::WindowOpen => return None,
        MigrationPhase::Aborted { error, .. } if error.code() == ErrorCode::Cancelled => {
            return Some(Ok(()));
        }
        MigrationPhase::Aborted { .. } => "failed",
        MigrationPhase::Completed { .. } => "completed",
    };
    let name = &migration.meta.name;
    let text = format!("migration {name} {ended} before it could be canceled");
    let fix = format!("`godwit migration show {name}` has the details");
    Some(Err(
        CodedError::new(ErrorCode::WrongState, text).with_fix(fix)
    ))
}

/// The progress of a migration.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "MigrationProgress")]
pub(in super::super) struct Progress {
    /// The migration.
    migration: api::Migration,
    /// The progress reported by the source. `null` if there is none, for example after the migration has finished.
    #[schemars(with = "Option<openapi::Progress>")]
    progress: Option<Box<RawValue>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct ProgressQuery {
    /// Allow stale data: read the local state of the responding node, even without quorum.
    #[serde(default)]
    stale: bool,
    /// Stream all progress samples since the migration started, then new samples until it finishes.
    #[serde(default)]
    watch: bool,
}

pub(in super::super) async fn progress(
    api: Api,
    connection: Connection,
    Query(query): Query<ProgressQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    api.refresh(query.stale).await?;
    if query.watch {
        let found =
            api.look(|state| find::migration(state, &name).map(|one| (one.id, one.meta.created)));
        let (id, created) = found?;
        connection.stream()?;
        return Ok(respond(ProgressWatch::new(api, connection, id, created)));
    }
    let (id, migration) =
        api.look(|state| find::migration(state, &name).map(|one| (one.id, one.view(state))))?;
    let progress = match migration.disk_copy {
        Some(copy) => Some(disk_sample(copy, elapsed_ms(migration.created.0))),
        None if migration.phase.is_finished() || migration.offline => None,
        None => api.cluster.progress(id).await?.map(|sample| {
            api.look(|state| state.copied_disks(state.migration(id)?))
                .and_then(|disks| after_disks(sample.as_bytes(), disks))
                .unwrap_or(sample)
        }),
    };
    let progress = progress.map(RawValue::from_string).transpose();
    let progress = progress.map_err(|_| not_json("progress"))?;
    let document = Progress {
        migration,
        progress,
    };
    Ok(json(StatusCode::OK, &document))
}

pub(in super::super) async fn receipt(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    api.refresh(query.stale).await?;
    let receipt = api.look(|state| {
        let one = find::migration(state, &name)?;
        one.receipt.clone().ok_or_else(|| {
            let message = format!("migration {} has no report", one.meta.name);
            let error = CodedError::new(ErrorCode::NotFound, message);
            match one.phase.is_finished() {
                true => error,
                false => error.with_fix("wait for the migration to finish"),
            }
        })
    })?;
    pass_on(receipt, "report")
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct ForecastQuery {
    /// The target node, by name or ID. If omitted, the scheduler chooses one.
    target: Option<String>,
}

pub(in super::super) async fn forecast(
    api: Api,
    Query(query): Query<ForecastQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let mut space = space::for_guest(&api, &name).await;
    let (guest, source, target) = api.look(|state| {
        let guest = find::guest(state, &name)?;
        movable(guest)?;
        let target = placing::target(state, &space, guest, query.target.as_deref())?;
        let source = local_volumes(state, guest).next().map(|volume| volume.node);
        Ok::<_, CodedError>((guest.id, source, target))
    })?;
    let forecast = api.cluster.forecast(guest, target).await?;
    if let Some(source) = source {
        space::sample_images(&api, &mut space, source, Some(guest)).await;
    }
    let image_bytes =
        api.look(|state| Some(space.bytes_from_images(state, state.guest(guest)?, target)));
    let corrected = image_bytes.and_then(|bytes| image_savings::deduct(&forecast, bytes));
    pass_on(corrected.unwrap_or(forecast), "forecast")
}

/// The text comes from another node, so it is checked.
fn pass_on(text: String, what: &str) -> Result<Response, ApiError> {
    serde_json::from_str::<IgnoredAny>(&text).map_err(|_| not_json(what))?;
    Ok(raw_json(StatusCode::OK, text))
}

fn not_json(what: &str) -> CodedError {
    CodedError::new(
        ErrorCode::PeerProtocol,
        format!("the migration {what} received from a node is not valid JSON"),
    )
}
