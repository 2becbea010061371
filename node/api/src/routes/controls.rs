//! Everyday operations on a VM: reboot, reset, pause, resume, rename and the serial log.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::feature_level::Requirement;
use godwit_control_plane::state::VmAction;
use godwit_proto::api::{self, RenameGuest, SerialLog};
use godwit_proto::cluster::{
    self, Applied, Command, Guest, GuestCommand, GuestControl, ObjectRef, ObservedState, RunIntent,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    AlreadyExists, Conflict, Console, FeatureLevel, InUse, NodeNotReady, PeerProtocol, WrongState,
};
use godwit_proto::id::Epoch;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::error::ApiError;
use super::super::extract::{Name, NoBody, NoQuery, Query};
use super::super::find;
use super::super::idempotency::ChangeRequest;
use super::super::object_request::{Action, Update};
use super::super::openapi::{Routes, answers, changes};
use super::super::response::json;
use super::super::service::{Api, Decision};
use crate::access::Scoped;

/// Query parameters for reading a serial log. Without them, the response has the end of the log.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LogQuery {
    /// The `epoch` of the previous response. If the VM has a new log by now, the response has its beginning.
    epoch: Option<u64>,
    /// The `offset` of the previous response.
    offset: Option<u64>,
    /// Read the end of the log from before the VM's last start or migration. Requires feature level 5.
    #[serde(default)]
    previous: bool,
}

pub(super) fn routes(routes: Routes) -> Routes {
    let about = |id, summary| {
        changes::<api::Guest>(id, summary).fails(&[Conflict, WrongState, FeatureLevel, InUse])
    };
    routes
        .post(
            "/v1/guests/{guest}/reboot",
            reboot,
            about(
                "rebootGuest",
                "Shuts a VM down gracefully, and starts it again.",
            ),
        )
        .note("The VM has `rebooting` until it has shut down. It starts with its pending change applied.")
        .post(
            "/v1/guests/{guest}/reset",
            reset,
            about(
                "resetGuest",
                "Resets a running VM immediately, like a reset button.",
            ),
        )
        .note("The VM keeps its process, and its pending change stays pending. Each request resets it, also with the same `Idempotency-Key`.")
        .fails(&[NodeNotReady, PeerProtocol])
        .post(
            "/v1/guests/{guest}/pause",
            pause,
            about("pauseGuest", "Stops the vCPUs of a running VM."),
        )
        .note("The VM's `state` shows when it is paused. It stays paused when it migrates, but not when it restarts.")
        .post(
            "/v1/guests/{guest}/resume",
            resume,
            about("resumeGuest", "Resumes a paused VM."),
        )
        .put(
            "/v1/guests/{guest}/name",
            rename,
            about("renameGuest", "Renames a VM."),
        )
        .note("Its volumes and its existing backups keep their names.")
        .fails(&[AlreadyExists])
        .get(
            "/v1/guests/{guest}/serial-log",
            serial_log,
            answers::<SerialLog>(
                200,
                "showSerialLog",
                "Reads the serial output of a VM.",
            )
            .reads(),
        )
        .note("A response has at most 256 KiB of output. The log begins again when the VM starts or migrates. For a VM that is not running, it is the end of the last log.")
        .fails(&[
            WrongState,
            Console,
            FeatureLevel,
            NodeNotReady,
            PeerProtocol,
        ])
}

pub(super) fn control(guest: &Guest, control: GuestControl) -> Decision {
    Decision::again(Command::Guest(GuestCommand::Control {
        guest: guest.id,
        control: Box::new(control),
        expected: Some(guest.meta.revision),
    }))
}

async fn commit(
    api: &Api,
    asked: &ChangeRequest,
    name: &str,
    wanted: GuestControl,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| Ok(control(find::guest(state, name)?, wanted.clone()));
    api.change_object::<Guest>(asked, decide).await
}

async fn reboot(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    commit(&api, &asked, &name, GuestControl::Reboot).await
}

async fn pause(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    commit(&api, &asked, &name, GuestControl::Pause).await
}

async fn resume(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    commit(&api, &asked, &name, GuestControl::Resume).await
}

async fn rename(
    api: Api,
    Update(name, asked, request): Update<RenameGuest>,
) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        let guest = find::guest(state, &name)?;
        let renamed = state
            .access
            .new_name_beside(&guest.meta.name, &request.name)?;
        Ok(control(guest, GuestControl::Rename(renamed)))
    };
    api.change_object::<Guest>(&asked, decide).await
}

async fn reset(api: Api, Name(name): Name, _: NoQuery, _: NoBody) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let (guest, revision) = api.look(|state| {
        let guest = find::guest(state, &name)?;
        check_on_node(state, guest, "resetting a VM")?;
        check_resettable(state, guest).map(|()| (guest.id, guest.meta.revision))
    })?;
    api.cluster.reset_guest(guest).await?;
    // A reset changes nothing in the cluster state, but its response is that of the other operations.
    let object = ObjectRef::Guest(guest);
    let applied = Applied { revision, object };
    Ok(api.written_object::<Guest>(StatusCode::OK, applied).await)
}

fn check_resettable(state: &Scoped<'_>, guest: &Guest) -> Result<(), CodedError> {
    state
        .check_conflicts(guest, VmAction::Reset)
        .map_err(|refusal| refusal.to_coded_error())?;
    let (found, fix) = if guest.intent == RunIntent::Stopped {
        ("is shutting down", "wait, or use `godwit vm stop --force`")
    } else if guest.controls.is_paused {
        ("is paused", "resume it with `godwit vm resume`")
    } else if guest.observed.state != ObservedState::Running {
        ("has not been reported as running", "see `godwit vm show`")
    } else {
        return Ok(());
    };
    Err(CodedError::new(WrongState, format!("VM {} {found}", guest.meta.name)).with_fix(fix))
}

async fn serial_log(
    api: Api,
    Name(name): Name,
    Query(query): Query<LogQuery>,
) -> Result<Response, ApiError> {
    if query.epoch.is_some() != query.offset.is_some() {
        return Err(ApiError::invalid("epoch and offset must be used together"));
    }
    api.refresh(false).await?;
    let (guest, running, keeps_logs) = api.look(|state| {
        let guest = find::guest(state, &name)?;
        let running = check_on_node(state, guest, "reading the serial log");
        Ok::<_, CodedError>((guest.id, running, state.has_level_5()))
    })?;
    let after = query.epoch.map(Epoch::new).zip(query.offset);
    let log = match running {
        Ok(()) if !query.previous => api.cluster.serial_log(guest, after).await?,
        Err(error) if after.is_some() || !keeps_logs => return Err(error.into()),
        running => {
            let ended = match keeps_logs {
                true => api.cluster.ended_serial_log(guest).await,
                false => None,
            };
            let none = CodedError::new(
                WrongState,
                "no node that is up has an earlier log of the VM",
            );
            ended.ok_or_else(|| running.err().unwrap_or(none))?
        }
    };
    Ok(json(StatusCode::OK, &log))
}

/// Checks that the VM has a node that knows the request. An older node would only close the connection.
fn check_on_node(state: &Scoped<'_>, guest: &Guest, action: &str) -> Result<(), CodedError> {
    let level = cluster::FeatureLevel::COMMITTED;
    if state.feature_level() < level {
        let feature = action.to_owned().into();
        return Err(Requirement { level, feature }.error());
    }
    if guest.ownership.hosts().next().is_none() {
        let name = &guest.meta.name;
        let text = format!("VM {name} is not running, which {action} requires");
        return Err(CodedError::new(WrongState, text)
            .with_fix(format!("start it with `godwit vm start {name}`")));
    }
    Ok(())
}
