//! Guests: create, show, start, stop, delete, explain.

use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::grace;
use godwit_control_plane::plan::check_room_to_start;
use godwit_control_plane::scheduler::{Purpose, Space, explain};
use godwit_control_plane::state::VmAction;
use godwit_control_plane::state::check_new_guest;
use godwit_proto::api::{self, CreateGuest, LabelMap, OtherSettings, StartGuest};
use godwit_proto::cluster::{
    Applied, Command, Guest, GuestCommand, GuestDetails, ObjectRef, RunIntent, limits,
    released_text,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::GuestId;
use godwit_proto::settings::GuestConfig;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::collection::{Collection, Deletable};
use super::super::error::ApiError;
use super::super::extract::{Json, Name, NoBody, Query};
use super::super::idempotency::{ChangeRequest, Requester};
use super::super::list::ListQuery;
use super::super::service::{Api, Decision, ForceQuery, ReadQuery, shown};
use super::super::{configure, find, placing, space, view};
use super::{replicas, standby};
use crate::access::Scoped;
use godwit_system::random;

/// The numbers of the commands of a request that creates a guest.
const CREATE: u8 = 0;
const START: u8 = 1;
/// The first of one command for each local volume.
const SET_REPLICAS: u8 = 2;

impl Collection for Guest {
    fn view(&self, state: &Scoped<'_>) -> api::Guest {
        for_caller(state, self, view::guest(state, self))
    }
}

fn for_caller(state: &Scoped<'_>, stored: &Guest, mut guest: api::Guest) -> api::Guest {
    let freshness = state.access.freshness();
    if state.access.knows_level_5 {
        guest.unconfirmed_since = freshness.of_guest(state, stored);
        // Most VMs have none, and a list would copy the configuration of each.
        if stored.details != GuestDetails::default() {
            guest.settings =
                OtherSettings(GuestConfig::with(stored, &stored.template).added_values());
        }
    }
    for volume in guest
        .disks
        .iter_mut()
        .flat_map(|disk| &mut disk.replication)
    {
        freshness.mark_replicas(state, volume);
    }
    if guest.failover != api::Failover::Never {
        let summary = guest.protection.and_then(|found| found.summary);
        guest.protection = summary.map(|found| freshness.qualify(state, found).into());
    }
    if !state.access.knows_level_4 {
        guest.stop = None;
        guest.standby = None;
    }
    state.access.redacted(guest)
}

impl Deletable for Guest {
    fn delete_command(&self) -> Command {
        Command::Guest(GuestCommand::Delete {
            guest: self.id,
            expected: Some(self.meta.revision),
        })
    }
}

pub(in super::super) async fn list(
    api: Api,
    Query(query): Query<ListQuery>,
) -> Result<Response, ApiError> {
    api.list(&query, |state, part| {
        let node = query.node.as_deref();
        let node = node.map(|name| find::node(state, name)).transpose()?;
        let show = view::guests(state);
        let show = |guest: &Guest| for_caller(state, guest, show(guest));
        Ok(match node {
            None => part.take(state.visible::<Guest>(), show),
            Some(node) => part.take(
                state.guests_on(node.id).filter(|guest| state.sees(*guest)),
                show,
            ),
        })
    })
    .await
}

pub(in super::super) async fn show(
    api: Api,
    Query(query): Query<ReadQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let find = |state: &Scoped<'_>| {
        let guest = find::guest(state, &name)?;
        Ok((guest.id, guest.view(state)))
    };
    let (revision, (id, mut guest)) = api
        .read(query, find)
        .await
        .map_err(|error| standby::explain_no_quorum(&api, &name, error))?;
    standby::show_blocked_output(&api, id, &mut guest);
    // A read of old data must not wait for other nodes.
    if !query.stale {
        guest.usage = api.access.redacted(api.cluster.guest_usage(id).await);
    }
    Ok(shown(query, revision, guest))
}

pub(in super::super) async fn create(
    api: Api,
    requester: Requester,
    Query(query): Query<ForceQuery>,
    Json(mut request): Json<CreateGuest>,
) -> Result<Response, ApiError> {
    request.name = api.access.new_name(&request.name)?;
    query.check(&api)?;
    if request.node.is_some() && !request.start {
        return Err(ApiError::invalid(
            "node requires start=true: a stopped VM is not assigned to a node",
        ));
    }
    check_grace(&request.labels)?;
    standby::check(request.standby, request.failover)?;
    let asked = requester.request(&request);
    if api.look(|state| asked.done(CREATE, state))?.is_none() {
        placing::boot(&api, &request).await?;
        let address = request
            .settings
            .0
            .get("address")
            .and_then(|text| text.as_str()?.parse().ok());
        placing::address_is_free(&api, address).await?;
        replicas::check_new_guest(&api, &request, false).await?;
    }
    let id = GuestId::from_bytes(random::id()?);
    let made = api.commit(&asked, CREATE, |state| {
        let new = placing::new_guest(state, &request, id)?;
        replicas::check_applicable(state, &request)?;
        // A guest that fits on no node is not created.
        if request.start {
            let preview = state.preview(&new);
            let named = request.node.as_deref();
            let node = placing::node(state, &preview, Purpose::Start, named)?;
            let fits = state.check_fits(&preview, node, Purpose::Start);
            fits.map_err(|refusal| refusal.to_coded_error())?;
            if !query.force {
                check_room_to_start(state, &preview, node)?;
            }
        }
        let create = GuestCommand::Create(Box::new(new));
        Ok(Decision::again(Command::Guest(create)))
    });
    let made = made.await?;
    let replicated = replicas::set_for_new_guest(&api, &asked, SET_REPLICAS, &request).await;
    replicated.map_err(|error| not_started(error, &request.name))?;
    let applied = match made.object {
        ObjectRef::Guest(id) if request.start => {
            let name = id.to_string();
            let node = request.node.as_deref();
            let started = start_guest(&api, &asked, &name, node, query).await;
            started.map_err(|error| not_started(error, &request.name))?
        }
        _ => made,
    };
    Ok(configure::respond(&api, StatusCode::CREATED, applied, true).await)
}

/// Rejects an invalid grace period, for which the default would silently be used.
fn check_grace(labels: &LabelMap) -> Result<(), CodedError> {
    let value = labels.get(grace::LABEL);
    value.map_or(Ok(()), |value| grace::parse(value).map(drop))
}

/// The error when a guest was created but could not be started.
fn not_started(mut error: CodedError, name: &str) -> CodedError {
    error.message = format!("VM {name} was created but not started: {}", error.message);
    error
}

pub(in super::super) async fn start(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(query): Query<ForceQuery>,
    Json(request): Json<StartGuest>,
) -> Result<Response, ApiError> {
    let asked = requester.request(&request);
    let applied = start_guest(&api, &asked, &name, request.node.as_deref(), query).await?;
    Ok(configure::respond(&api, StatusCode::OK, applied, true).await)
}

async fn start_guest(
    api: &Api,
    asked: &ChangeRequest,
    name: &str,
    node: Option<&str>,
    query: ForceQuery,
) -> Result<Applied, CodedError> {
    let _turn = api.turns.wait(node).await;
    api.commit(asked, START, |state| {
        let guest = find::guest(state, name)?;
        let fenced = state.stopped_by_fencing(guest);
        let guest = fenced.as_ref().unwrap_or(guest);
        if guest.ownership.hosts().next().is_some() {
            let found = match guest.intent {
                RunIntent::Running => "is already started",
                RunIntent::Stopped => "is still stopping",
            };
            let message = format!("VM {} {found}", guest.meta.name);
            return Err(CodedError::new(ErrorCode::WrongState, message));
        }
        state
            .check_conflicts(guest, VmAction::Start)
            .map_err(|refusal| refusal.to_coded_error())?;
        let start = GuestCommand::Start {
            guest: guest.id,
            node: placing::node(state, guest, Purpose::Start, node)?,
            expected: Some(guest.meta.revision),
            use_reserve: false,
        };
        Ok(Decision {
            command: query.apply(Command::Guest(start)),
            // A guest that does not fit on the node that was named will not fit there the next time
            // either.
            again: node.is_none(),
        })
    })
    .await
}

/// Query parameters for stopping a VM.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct StopQuery {
    /// Force the VM off without waiting for the guest to shut down.
    #[serde(default)]
    force: bool,
    /// Seconds to wait for the guest to shut down before the VM is forced off, at most 86400. Defaults to the VM's
    /// `stop-grace` label, or 30.
    grace: Option<u32>,
}

pub(in super::super) async fn stop(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(query): Query<StopQuery>,
    _: NoBody,
) -> Result<Response, ApiError> {
    let mut asked = requester.request(&());
    if let Some(seconds) = query.grace {
        if query.force {
            return Err(ApiError::invalid("force and grace are mutually exclusive"));
        }
        asked.actor =
            released_text::actor_with_grace(&asked.actor, grace::parse(&seconds.to_string())?);
    }
    let stop = |state: &Scoped<'_>| {
        let guest = find::guest(state, &name)?;
        let (guest, expected) = (guest.id, Some(guest.meta.revision));
        if let Some(grace_seconds) = query.grace {
            let within = Command::Guest(GuestCommand::StopWithin {
                guest,
                grace_seconds,
                expected,
            });
            if state.has_level_4() {
                return Ok(Decision::again(within));
            }
            // The grace period in the actor has the same effect.
            let allowed = state.authorize(&state.access.grants, &within);
            allowed.map_err(|refusal| refusal.to_coded_error())?;
        }
        let command = GuestCommand::Stop { guest, expected };
        Ok(Decision::again(Command::Guest(command)))
    };
    let stopped = api.commit(&asked, 0, stop).await;
    if !query.force {
        return Ok(api.written_object::<Guest>(StatusCode::OK, stopped?).await);
    }
    let guest = api.look(|state| {
        let guest = find::guest(state, &name)?;
        let is_stopping =
            guest.intent == RunIntent::Stopped && guest.ownership.hosts().next().is_some();
        Ok::<_, CodedError>(is_stopping.then_some((guest.id, guest.meta.revision)))
    })?;
    let applied = match (stopped, guest) {
        // The guest is being stopped already, and the user does not want to wait any longer.
        (Err(error), Some((guest, revision)))
            if !matches!(error.code(), ErrorCode::Denied | ErrorCode::Unauthenticated) =>
        {
            Applied {
                revision,
                object: ObjectRef::Guest(guest),
            }
        }
        (stopped, _) => stopped?,
    };
    if let ObjectRef::Guest(guest) = applied.object {
        api.cluster.end_guest(guest).await.map_err(|mut error| {
            error.message.insert_str(
                0,
                "the stop request was recorded, but the VM was not forced off: ",
            );
            error.with_fix(
                "the VM shuts down once its node is reachable again; with failover, you can start it elsewhere as soon as that node's lease has expired",
            )
        })?;
    }
    Ok(api.written_object::<Guest>(StatusCode::OK, applied).await)
}

/// Query parameters for explaining the placement of a VM.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(in super::super) struct ExplainQuery {
    /// Allow stale data: read the local state of the responding node, even without quorum.
    #[serde(default)]
    stale: bool,
    /// Assume that the VM has this number of vCPUs.
    vcpus: Option<u32>,
    /// Assume that the VM has this memory size, in bytes.
    memory_bytes: Option<u64>,
}

pub(in super::super) async fn explain_guest(
    api: Api,
    Query(query): Query<ExplainQuery>,
    Name(name): Name,
) -> Result<Response, ApiError> {
    let most = limits::MAX_GUEST_VCPUS;
    if query
        .vcpus
        .is_some_and(|vcpus| !(1..=most).contains(&vcpus))
    {
        return Err(ApiError::invalid(format!("vcpus must be 1 to {most}")));
    }
    let is_valid = |size| limits::GUEST_MEMORY_BYTES.contains(&size);
    if !query.memory_bytes.is_none_or(is_valid) {
        return Err(ApiError::invalid("memory_bytes must be 16 MiB to 1 TiB"));
    }
    // A read of old data must not wait for other nodes.
    let space = match query.stale {
        true => Space::default(),
        false => space::for_guest(&api, &name).await,
    };
    api.show(ReadQuery { stale: query.stale }, |state| {
        let mut guest = find::guest(state, &name)?.clone();
        let template = &mut guest.template;
        template.vcpus = query.vcpus.unwrap_or(template.vcpus);
        template.memory_bytes = query.memory_bytes.unwrap_or(template.memory_bytes);
        let explanation = explain(
            state,
            &space.inventory(state),
            &guest,
            placing::purpose(&guest),
        );
        Ok(view::explanation(state, &explanation))
    })
    .await
}

/// Explains where a guest would be placed, without creating it.
pub(in super::super) async fn explain_new(
    api: Api,
    Query(query): Query<ReadQuery>,
    Json(mut request): Json<CreateGuest>,
) -> Result<Response, ApiError> {
    request.name = api.access.new_name(&request.name)?;
    check_grace(&request.labels)?;
    standby::check(request.standby, request.failover)?;
    placing::boot(&api, &request).await?;
    replicas::check_new_guest(&api, &request, query.stale).await?;
    let id = GuestId::from_bytes(random::id()?);
    api.show(query, |state| {
        let new = placing::new_guest(state, &request, id)?;
        // A client asks where to create the volumes, so the TPM may still lack its own.
        let mut checked = new.clone();
        checked.template.hardware.pc.tpm = false;
        check_new_guest(&checked)?;
        let preview = state.preview(&new);
        let explanation = explain(state, state.inventory(), &preview, Purpose::Start);
        Ok(view::explanation(state, &explanation))
    })
    .await
}
