//! Snapshots, rollbacks, clones, templates, exports and the guest agent.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use godwit_control_plane::plan::{check_room, check_room_to_start};
use godwit_control_plane::state::JobPlace;
use godwit_proto::api::{
    self, CONSOLE_PROTOCOL, CloneGuest, Consistency, CreateTemplate, GuestAgent, NewSnapshot,
    Rollback,
};
use godwit_proto::cluster::{
    AccessRole, BackupCommand, Command, GuestCommand, GuestControl, GuestTemplate, ObjectRef,
    RunIntent, Task, VmSnapshot, Volume,
};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    self, Busy, Disk, FeatureLevel, InUse, NodeNotReady, PeerProtocol, WrongState,
};
use godwit_proto::id::{GuestId, JobId};
use godwit_system::random;

use super::super::collection::{Collection, Deletable};
use super::super::connection::Connection;
use super::super::definition::{definition, remove_identity, without_volumes};
use super::super::error::ApiError;
use super::super::extract::{Name, NoQuery};
use super::super::find;
use super::super::object_request::Update;
use super::super::openapi::{About, Routes, answers};
use super::super::response::json;
use super::super::service::Api;
use super::super::time_limit::TimeLimit;
use super::super::view::{named_guest, named_node, named_volume};
use super::console;
use godwit_proto::settings::GuestConfig;

use super::jobs::{queue, queues};
use crate::access::Scoped;
use crate::restore::omissions;

impl Collection for VmSnapshot {
    fn view(&self, state: &Scoped<'_>) -> api::Snapshot {
        let volumes: Vec<&Volume> = self.volumes().filter_map(|id| state.volume(id)).collect();
        let is_degraded = |volume: &&Volume| {
            let found = volume.replication.as_deref();
            found.is_some_and(|found| {
                found
                    .in_sync()
                    .filter(|replica| state.is_replica_working(replica))
                    .count()
                    < found.wanted.into()
            })
        };
        api::Snapshot {
            id: self.id.to_string(),
            name: self.meta.name.clone(),
            revision: self.meta.revision.get(),
            created: self.meta.created.into(),
            guest: named_guest(state, self.guest),
            consistency: self.result.consistency.unwrap_or(Consistency::Crash),
            stored_bytes: self.result.stored_bytes,
            volumes: self
                .volumes()
                .map(|volume| named_volume(state, volume))
                .collect(),
            nodes: state
                .readers_of(&volumes)
                .map(|node| named_node(state, node.id))
                .collect(),
            degraded: volumes.iter().any(is_degraded),
            damaged: volumes.iter().any(|volume| volume.damage().is_some()),
            description: self.description.clone(),
        }
    }
}

impl Deletable for VmSnapshot {
    fn delete_command(&self) -> Command {
        Command::Backup(BackupCommand::DeleteSnapshot(self.id))
    }
}

pub(super) fn routes(routes: Routes) -> Routes {
    routes
        .list_objects::<VmSnapshot>("Lists the snapshots of all VMs.")
        .show_object::<VmSnapshot>("Shows a snapshot.")
        .delete_object::<VmSnapshot>("Deletes a snapshot and its volumes.")
        .fails(&[InUse, FeatureLevel])
        .post(
            "/v1/guests/{guest}/snapshots",
            create,
            queues("createSnapshot", "Takes a snapshot of a VM."),
        )
        .note("The snapshot exists once the job has succeeded.")
        .post(
            "/v1/snapshots/{snapshot}/rollback",
            roll_back,
            queues("rollBack", "Returns a VM to a snapshot."),
        )
        .note("The VM is forced off once its new disks are complete. Its volumes keep their IDs, and their old files become retained copies.")
        .fails(&[ErrorCode::NoRoomForNodeLoss])
        .post(
            "/v1/guests/{guest}/clone",
            clone,
            queues(
                "cloneGuest",
                "Creates a copy of a VM or of one of its snapshots.",
            ),
        )
        .note("The copy has new MAC addresses, a new UUID and a new cloud-init instance ID, and publishes no ports.")
        .post(
            "/v1/guests/{guest}/template",
            template,
            queues(
                "createTemplate",
                "Creates a disk image from a disk of a VM.",
            ),
        )
        .note("The image exists once the job has succeeded, and has the job's ID.")
        .get(
            "/v1/guests/{guest}/agent",
            show_agent,
            answers::<GuestAgent>(200, "showGuestAgent", "Queries a VM's guest agent.").reads(),
        )
        .fails(&[NodeNotReady, PeerProtocol, Busy])
        .get(
            "/v1/volumes/{volume}/export",
            export,
            About::new("exportVolume", "Reads a volume as it is at one moment.")
                .upgrades(CONSOLE_PROTOCOL)
                .reads(),
        )
        .note("The stream consists of parts: an offset (8 bytes), a length (4 bytes, at most 1 MiB), both little-endian, and the data. What no \
             part covers is zero. The last part has the length 0, and the volume's size as its offset. Without it the data is invalid: \
             the length 0xffffffff is followed by an error in JSON.")
        .fails(&[WrongState, Disk, Busy, PeerProtocol])
}

async fn create(
    api: Api,
    Update(name, asked, request): Update<NewSnapshot>,
) -> Result<Response, ApiError> {
    let task = |state: &Scoped<'_>| {
        Ok(Task::Snapshot {
            guest: find::guest(state, &name)?.id,
            name: request.name.clone(),
            memory: request.memory,
            description: request.description.clone(),
        })
    };
    queue(&api, &asked, task).await
}

async fn roll_back(
    api: Api,
    Update(name, asked, request): Update<Rollback>,
) -> Result<Response, ApiError> {
    if !request.discard_changes {
        return Err(ApiError::invalid(
            "a rollback discards everything that the VM has written since the snapshot; confirm that with discard_changes",
        ));
    }
    queue(&api, &asked, |state| {
        let snapshot = state.resolve::<VmSnapshot>(&name)?;
        let is_running = state
            .guest(snapshot.guest)
            .is_some_and(|guest| guest.intent == RunIntent::Running);
        let start = request
            .start
            .unwrap_or(is_running || snapshot.memory.is_some());
        let task = Task::Rollback {
            guest: snapshot.guest,
            snapshot: snapshot.id,
            start,
        };
        if start {
            check_reserve(state, &snapshot.template, &task)?;
        }
        Ok(task)
    })
    .await
}

/// A rollback or a restore in place can start a VM or enlarge it, for which a member may not use the failover capacity.
pub(super) fn check_reserve(
    state: &Scoped<'_>,
    wanted: &GuestTemplate,
    task: &Task,
) -> Result<(), CodedError> {
    let guest = task.guest().and_then(|id| state.guest(id));
    let guest = guest.filter(|_| state.access.role_in(None) < Some(AccessRole::Operator));
    let Some(mut guest) = guest.cloned() else {
        return Ok(());
    };
    guest.template.vcpus = wanted.vcpus;
    guest.template.memory_bytes = wanted.memory_bytes;
    if guest.ownership.hosts().next().is_some() {
        let control = Box::new(GuestControl::Change {
            wanted: Box::new(guest.template),
            use_reserve: false,
        });
        return check_room(
            state,
            &Command::Guest(GuestCommand::Control {
                guest: guest.id,
                control,
                expected: None,
            }),
        );
    }
    match state.place_of_task(JobId::from_bytes([0; 16]), task) {
        JobPlace::On(node) => check_room_to_start(state, &guest, node),
        JobPlace::Later | JobPlace::Nowhere(_) => Ok(()),
    }
}

async fn clone(
    api: Api,
    Update(name, asked, request): Update<CloneGuest>,
) -> Result<Response, ApiError> {
    let id = GuestId::from_bytes(random::id()?);
    queue(&api, &asked, |state| {
        let guest = find::guest(state, &name)?;
        let snapshot = request
            .snapshot
            .as_ref()
            .map(|snapshot| state.resolve::<VmSnapshot>(&format!("{}.{snapshot}", guest.meta.name)))
            .transpose()?;
        let template = snapshot.map_or(&guest.template, |snapshot| &snapshot.template);
        let defined = definition(state, guest, template);
        let mut copy = defined.guest;
        copy.settings = defined.settings;
        copy.name = state
            .access
            .new_name_beside(&guest.meta.name, &request.name)?;
        remove_identity(&mut copy);
        copy.standby = guest.wants_standby();
        // Unlike a restore, a clone fails for a reason other than its caller's role.
        without_volumes(state, &copy, id)?;
        let (labels, mut warnings) = (api::labels(&copy.labels), Vec::new());
        let mut new = Box::new(omissions::allowed(
            state,
            copy,
            (id, Some(guest.id)),
            &mut warnings,
        )?);
        state.keep_placement(&labels, &mut new);
        if snapshot.is_none() && GuestConfig::of(guest).template != *template {
            let name = &guest.meta.name;
            warnings.push(format!(
                "the clone does not get the pending changes of VM {name}"
            ));
        }
        for warning in warnings {
            state.access.warn(warning);
        }
        Ok(Task::Clone {
            guest: guest.id,
            snapshot: snapshot.map(|snapshot| snapshot.id),
            new,
        })
    })
    .await
}

async fn template(
    api: Api,
    Update(name, asked, request): Update<CreateTemplate>,
) -> Result<Response, ApiError> {
    queue(&api, &asked, |state| {
        let guest = find::guest(state, &name)?;
        let mut disks = guest.template.volumes.iter();
        let disk = disks.find(|disk| {
            request
                .disk
                .as_ref()
                .map_or(!disk.read_only, |id| disk.id == *id)
        });
        let disk = disk.ok_or_else(|| {
            let what = if request.disk.is_some() {
                "such"
            } else {
                "writable"
            };
            CodedError::new(
                ErrorCode::NotFound,
                format!("VM {} has no {what} disk", guest.meta.name),
            )
            .with_fix("choose a disk that `godwit vm show` lists, with --disk")
        })?;
        Ok(Task::Template {
            guest: guest.id,
            disk: disk.id.clone(),
            image: state
                .access
                .new_name_beside(&guest.meta.name, &request.name)?,
        })
    })
    .await
}

async fn show_agent(api: Api, Name(name): Name, _: NoQuery) -> Result<Response, ApiError> {
    api.refresh(false).await?;
    let place = api.look(|state| {
        let guest = find::guest(state, &name)?;
        let host = guest.ownership.hosts().next();
        let host = host.filter(|_| guest.template.guest_agent);
        Ok::<_, CodedError>(host.map(|node| (node, guest.id)))
    })?;
    let agent = match place {
        Some((node, guest)) => api.cluster.guest_agent(node, guest).await?,
        None => GuestAgent::default(),
    };
    Ok(json(StatusCode::OK, &agent))
}

async fn export(
    api: Api,
    connection: Connection,
    time: TimeLimit,
    Name(name): Name,
    _: NoQuery,
    mut request: Request,
) -> Result<Response, ApiError> {
    let upgrade = console::upgrade(&mut request)?;
    connection.stream()?;
    api.refresh(false).await?;
    let (node, volume) = api.look(|state| {
        let volume = state.resolve::<Volume>(&name)?;
        let reason = match state.place_of_volume(volume) {
            _ if volume.erasing
                || matches!(
                    volume.holder,
                    Some(ObjectRef::Job(_) | ObjectRef::RetainedCopy(_))
                ) =>
            {
                "it is being written or deleted".into()
            }
            JobPlace::On(node) => return Ok((node, volume.id)),
            JobPlace::Later => "its VM is starting or migrating".into(),
            JobPlace::Nowhere(reason) => reason,
        };
        Err(CodedError::new(
            WrongState,
            format!("cannot export volume {}: {reason}", volume.meta.name),
        ))
    })?;
    time.lift();
    let stream = api.cluster.export_volume(node, volume).await?;
    Ok(console::switch(upgrade, stream, connection))
}
