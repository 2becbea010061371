//! Commands, files and credentials in a guest, and rescue boots (`docs/spec/guest-access.md`).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use data_encoding::BASE64;
use godwit_control_plane::feature_level::Requirement;
use godwit_control_plane::state::JobPlace;
use godwit_image::el_torito;
use godwit_proto::api::{
    self, AddGuestSshKeys, ExecInGuest, ExecResult, GuestFile, GuestUser, RescueFirmware,
    RescueGuest, SetGuestPassword,
};
use godwit_proto::cluster::{self, Guest, GuestControl, RescueBoot, Volume};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    Conflict, FeatureLevel, InUse, NodeNotReady, RequestInvalid, WrongState,
};
use godwit_proto::firmware::Firmware;
use http_body_util::BodyExt;
use hyper::body::Frame;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::controls::control;
use crate::access::Scoped;
use crate::cluster::BoxFuture;
use crate::connection::Connection;
use crate::error::ApiError;
use crate::extract::{Json, Name, NoQuery, Query};
use crate::guest_agent::Agent;
use crate::guest_agent::files::{Download, PART_BYTES, Upload};
use crate::object_request::{Action, Update};
use crate::openapi::{About, Routes, answers, changes};
use crate::response::json;
use crate::service::Api;
use crate::time_limit::TimeLimit;
use crate::{find, placing};

const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
const BINARY: &str = "application/octet-stream";
/// How long a client may send nothing of a file.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_PASSWORD_BYTES: usize = 1024;

/// Query parameters for reading a file of a guest.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ReadQuery {
    /// The absolute path in the guest.
    path: String,
}

/// Query parameters for writing a file of a guest.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct WriteQuery {
    /// The absolute path in the guest.
    path: String,
    /// The file's name if `path` is a directory.
    #[serde(default)]
    name: String,
    /// The permissions of a new file, in octal. The default is 600. An existing file keeps its own.
    mode: Option<String>,
}

pub(super) fn routes(routes: Routes) -> Routes {
    let agent = |about: About| {
        about
            .reads()
            .fails(&[WrongState, NodeNotReady, FeatureLevel])
    };
    let rescue = |id, summary| {
        changes::<api::Guest>(id, summary).fails(&[Conflict, WrongState, InUse, FeatureLevel])
    };
    routes
        .post("/v1/guests/{guest}/exec", exec, agent(answers::<ExecResult>(200, "execInGuest", "Runs a command in a VM through its guest agent.")))
        .note("Responds when the command has exited. Each request runs it, also with the same `Idempotency-Key`.")
        .get("/v1/guests/{guest}/file", read_file, agent(About::new("readGuestFile", "Reads a file of a VM through its guest agent.").text(BINARY)))
        .note("If the copy fails after the response has begun, the connection closes before the end of the body.")
        .put("/v1/guests/{guest}/file", write_file, agent(answers::<GuestFile>(200, "writeGuestFile", "Writes a file of a VM through its guest agent.")))
        .note("The body is the file's content. The file is replaced only once all of it has arrived. The guest needs `/bin/sh`.")
        .put("/v1/guests/{guest}/password", set_password, agent(answers::<GuestUser>(200, "setGuestPassword", "Sets a user's password through the guest agent.")))
        .post("/v1/guests/{guest}/ssh-keys", add_keys, agent(answers::<GuestUser>(200, "addGuestSshKeys", "Authorizes SSH keys for a user through the guest agent.")))
        .post("/v1/guests/{guest}/rescue", begin_rescue, rescue("rescueGuest", "Makes a stopped VM boot an ISO image at its next start."))
        .note("The VM has `rescue` until it next stops or reboots. Its hardware cannot be changed meanwhile.")
        .delete("/v1/guests/{guest}/rescue", cancel_rescue, rescue("cancelRescue", "Cancels the rescue boot of a VM that has not started."))
}

/// The agent of a VM. `subject` goes into the audit record, so it must not contain a secret.
async fn agent_of(api: &Api, name: &str, subject: &str) -> Result<Agent, CodedError> {
    api.refresh(false).await?;
    let (guest, vm) = api.look(|state| {
        let guest = find::guest(state, name)?;
        state.note_subject(subject);
        check_agent(state, guest).map(|()| (guest.id, guest.meta.name.clone()))
    })?;
    let cluster = api.cluster.clone();
    let transport = move |command| -> BoxFuture<'static, _> {
        let cluster = cluster.clone();
        Box::pin(async move { cluster.agent_command(guest, command).await })
    };
    Ok(Agent {
        vm,
        transport: Arc::new(transport),
        request: Some((api.clone(), guest)),
    })
}

fn check_agent(state: &Scoped<'_>, guest: &Guest) -> Result<(), CodedError> {
    if !state.has_level_5() {
        let (level, feature) = (
            cluster::FeatureLevel::HEALTH,
            "a command for the guest agent".into(),
        );
        return Err(Requirement { level, feature }.error());
    }
    crate::guest_agent::check_reachable(guest)
}

/// The agent is written in C, and passes users and passwords to `chpasswd` as `USER:PASSWORD` lines.
fn check_text(field: &str, text: &str, forbidden: &[char]) -> Result<(), ApiError> {
    match text.is_empty() || text.contains('\0') || text.contains(forbidden) {
        true if forbidden.is_empty() => Err(ApiError::invalid(format!(
            "{field} must not be empty or contain NUL"
        ))),
        true => Err(ApiError::invalid(format!(
            "{field} must not be empty, or contain NUL or any of {forbidden:?}"
        ))),
        false => Ok(()),
    }
}

async fn exec(
    api: Api,
    connection: Connection,
    time: TimeLimit,
    Name(name): Name,
    _: NoQuery,
    Json(request): Json<ExecInGuest>,
) -> Result<Response, ApiError> {
    let command = Vec::from_iter(request.command.iter().map(String::as_str));
    let executable = command.first().copied().unwrap_or_default();
    // A whole command line in one word is a common mistake, and its arguments or variables may be secret.
    let first_word = executable
        .split(|next: char| next.is_whitespace() || next == '=')
        .next()
        .unwrap_or_default();
    let agent = agent_of(&api, &name, &format!("command {first_word}")).await?;
    check_text("command", executable, &[])?;
    if command.iter().any(|word| word.contains('\0')) {
        return Err(ApiError::invalid("an argument must not contain NUL"));
    }
    let input = BASE64.decode(request.input.as_deref().unwrap_or_default().as_bytes());
    let input = input.map_err(|_| ApiError::invalid("input must be in Base64"))?;
    let seconds = request
        .timeout_seconds
        .unwrap_or(ExecInGuest::DEFAULT_TIMEOUT_SECONDS);
    if !(1..=ExecInGuest::MAX_TIMEOUT_SECONDS).contains(&seconds) {
        return Err(ApiError::invalid("timeout_seconds must be from 1 to 86400"));
    }
    connection.stream()?;
    time.lift();
    let result = agent
        .exec(&command, &input, Duration::from_secs(seconds.into()))
        .await?;
    Ok(json(StatusCode::OK, &result))
}

/// The agent's own words for an unknown user are obscure.
fn suggest_user(mut error: CodedError) -> CodedError {
    if error.code() == RequestInvalid {
        (error.fix).get_or_insert_with(|| "check that the guest has this user".into());
    }
    error
}

async fn set_password(
    api: Api,
    time: TimeLimit,
    Name(name): Name,
    _: NoQuery,
    Json(SetGuestPassword { user, password }): Json<SetGuestPassword>,
) -> Result<Response, ApiError> {
    let agent = agent_of(&api, &name, &format!("user {user}")).await?;
    check_text("user", &user, &[':', '\n', '\r'])?;
    check_text("password", &password, &['\n', '\r'])?;
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(ApiError::invalid("password must have at most 1024 bytes"));
    }
    time.lift();
    let arguments =
        json!({"username": user, "password": BASE64.encode(password.as_bytes()), "crypted": false});
    agent
        .call("guest-set-user-password", arguments)
        .await
        .map_err(suggest_user)?;
    Ok(json(StatusCode::OK, &GuestUser { user }))
}

async fn add_keys(
    api: Api,
    time: TimeLimit,
    Name(name): Name,
    _: NoQuery,
    Json(AddGuestSshKeys {
        user,
        keys,
        replace,
    }): Json<AddGuestSshKeys>,
) -> Result<Response, ApiError> {
    let agent = agent_of(&api, &name, &format!("user {user}")).await?;
    check_text("user", &user, &[':', '\n', '\r'])?;
    let keys = godwit_image::seed::public_keys(&keys).map_err(|error| {
        // With its own code, a member of a project would not see the cause.
        let error = CodedError::from(error);
        let mut invalid = CodedError::new(RequestInvalid, error.message);
        invalid.fix = error.fix;
        invalid
    })?;
    if keys.is_empty() {
        return Err(ApiError::invalid("there is no public key"));
    }
    time.lift();
    let arguments = json!({"username": user, "keys": keys, "reset": replace});
    agent
        .call("guest-ssh-add-authorized-keys", arguments)
        .await
        .map_err(suggest_user)?;
    Ok(json(StatusCode::OK, &GuestUser { user }))
}

/// The parts of a file, as a response body.
struct Parts(mpsc::Receiver<Result<Bytes, CodedError>>);

impl hyper::body::Body for Parts {
    type Data = Bytes;
    type Error = CodedError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, CodedError>>> {
        self.0.poll_recv(cx).map_ok(Frame::data)
    }
}

async fn read_file(
    api: Api,
    mut connection: Connection,
    time: TimeLimit,
    Name(name): Name,
    Query(ReadQuery { path }): Query<ReadQuery>,
) -> Result<Response, ApiError> {
    let agent = agent_of(&api, &name, &format!("file {path}")).await?;
    check_text("path", &path, &[])?;
    connection.stream()?;
    time.lift();
    let mut file = Download::open(&agent, &path).await?;
    // A directory can be opened, and fails only here.
    let mut part = Ok(file.next().await?);
    let (sender, parts) = mpsc::channel(2);
    let audit_failure = api.access.late_failure();
    tokio::spawn(async move {
        while !part.as_ref().is_ok_and(Vec::is_empty) {
            let has_failed = part
                .as_ref()
                .inspect_err(|error| {
                    tracing::info!(%error, "a copy from a guest failed");
                    audit_failure(error);
                })
                .is_err();
            if sender.send(part.map(Bytes::from)).await.is_err() || has_failed {
                return;
            }
            part = tokio::select! {
                part = file.next() => part,
                // Without an error, the body would end as if it were complete.
                () = connection.stopped() => Err(CodedError::new(NodeNotReady, "the daemon is stopping, or the caller's roles have changed")),
            };
        }
    });
    let headers = [
        (header::CONTENT_TYPE, BINARY),
        (header::CONTENT_DISPOSITION, "attachment"),
    ];
    Ok((headers, Body::new(Parts(parts))).into_response())
}

async fn write_file(
    api: Api,
    connection: Connection,
    time: TimeLimit,
    Name(name): Name,
    Query(query): Query<WriteQuery>,
    mut body: Body,
) -> Result<Response, ApiError> {
    let agent = agent_of(&api, &name, &format!("file {}", query.path)).await?;
    if !query.path.starts_with('/') || query.path.contains('\0') || query.name.contains(['/', '\0'])
    {
        return Err(ApiError::invalid(
            "the path must begin with /, and the name must not contain /",
        ));
    }
    let mode = u16::from_str_radix(query.mode.as_deref().unwrap_or("600"), 8).ok();
    let mode = mode
        .filter(|mode| *mode <= 0o777)
        .ok_or_else(|| ApiError::invalid("mode must be octal, up to 777"))?;
    connection.stream()?;
    time.lift();
    let mut file = Upload::begin(&agent, &query.path, &query.name).await?;
    api.look(|state| state.note_subject(&format!("file {}", file.target())));
    let mut pending = Vec::new();
    loop {
        let frame = match timeout(UPLOAD_TIMEOUT, body.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => frame,
            _ => {
                return Err(ApiError::invalid(
                    "the upload was interrupted; the file is unchanged",
                ));
            }
        };
        pending.extend_from_slice(&frame.into_data().unwrap_or_default());
        let whole = pending.len() / PART_BYTES * PART_BYTES;
        file.write(&pending[..whole]).await?;
        pending.drain(..whole);
    }
    file.write(&pending).await?;
    Ok(json(StatusCode::OK, &file.commit(mode).await?))
}

/// Firmware would silently boot the VM's own disk instead. A volume that cannot be read now is left to the start.
async fn check_bootable(api: &Api, vm: &str, volume: &str) -> Result<(), CodedError> {
    api.refresh(false).await?;
    let (place, id) = api.look(|state| {
        find::guest(state, vm)?;
        let volume = state.resolve::<Volume>(volume)?;
        let place = volume
            .attached
            .is_none()
            .then(|| state.place_of_volume(volume));
        Ok::<_, CodedError>((place, volume.id))
    })?;
    let Some(JobPlace::On(node)) = place else {
        return Ok(());
    };
    match timeout(
        HEAD_TIMEOUT,
        api.cluster.volume_head(node, id, el_torito::HEAD_BYTES),
    )
    .await
    {
        Ok(Some(head)) if !el_torito::has_catalog(&head) => Err(CodedError::new(
            RequestInvalid,
            "this is not a bootable ISO image",
        )
        .with_fix("use the ISO image of a rescue or live system, and compare its checksum")),
        _ => Ok(()),
    }
}

async fn begin_rescue(
    api: Api,
    Update(name, asked, request): Update<RescueGuest>,
) -> Result<Response, ApiError> {
    check_bootable(&api, &name, &request.volume).await?;
    api.change_object::<Guest>(&asked, |state| {
        let guest = find::guest(state, &name)?;
        placing::check_firmware_memory(guest.template.memory_bytes)?;
        if request.firmware == Some(RescueFirmware::Bios) && guest.template.hardware.pc.secure_boot {
            let text = "the VM has Secure Boot, so it cannot boot a rescue system with a BIOS";
            return Err(CodedError::new(RequestInvalid, text)
                .with_fix("use an image with a UEFI boot loader, or first run `godwit vm set VM --secure-boot off`"));
        }
        let own = match guest.template.firmware {
            Some(Firmware::Bios) => RescueFirmware::Bios,
            _ => RescueFirmware::Uefi,
        };
        let boot = RescueBoot {
            volume: state.resolve::<Volume>(&request.volume)?.id,
            is_temporary: request.delete_volume,
            firmware: request.firmware.unwrap_or(own),
        };
        Ok(control(guest, GuestControl::Rescue(Some(Box::new(boot)))))
    })
    .await
}

async fn cancel_rescue(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    let decide = |state: &Scoped<'_>| {
        Ok(control(
            find::guest(state, &name)?,
            GuestControl::Rescue(None),
        ))
    };
    api.change_object::<Guest>(&asked, decide).await
}
