//! Adds, changes and removes the disks and NICs of a running or stopped VM.

use axum::response::Response;
use godwit_proto::api::{self, Disk, NewDisk, NewNetworkCard, RemoveDevice, SetNic};
use godwit_proto::cluster::{self, Guest, Volume, VolumeAttachment};
use godwit_proto::codes::CodedError;
use godwit_proto::codes::ErrorCode::{
    AlreadyExists, Conflict, FeatureLevel, InUse, LimitReached, NoRoomForNodeLoss, NodeNotReady,
    NotFound, RequestInvalid, Unschedulable, WrongState,
};
use godwit_proto::device::{Connection, DeviceKind, DiskBus};
use godwit_proto::guest::DiskSpec;
use schemars::JsonSchema;
use serde::Deserialize;

use super::super::edit::{Edit, has_device};
use super::super::error::ApiError;
use super::super::extract::{Json, Name, Query};
use super::super::idempotency::{ChangeRequest, Requester};
use super::super::object_request::{Action, Update};
use super::super::openapi::{Routes, changes};
use super::super::service::{Api, Decision, ForceQuery};
use super::super::{new_hardware, nics, view};
use super::replicas;
use crate::access::Scoped;

pub(super) const PENDING: &str = "A running VM has the change once its `pending` is absent. While `pending.status` is `applying`, its node \
    is at work. Any other status says why the change is not in effect.";

/// Query parameters for removing a device.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemoveQuery {
    /// Remove the boot disk, the UEFI variables or the TPM state of a stopped VM.
    #[serde(default)]
    force: bool,
}

pub(super) fn routes(routes: Routes) -> Routes {
    let about = |id, summary| {
        changes::<api::Guest>(id, summary).note(PENDING).fails(&[
            Conflict,
            WrongState,
            FeatureLevel,
            NodeNotReady,
            InUse,
            Unschedulable,
            NoRoomForNodeLoss,
        ])
    };
    routes
        .put(
            "/v1/guests/{guest}/nic",
            set_nic,
            about("setGuestNic", "Changes the filters of a VM's NIC."),
        )
        .post(
            "/v1/guests/{guest}/disks",
            add_disk,
            about("addGuestDisk", "Adds a disk or a CD-ROM to a VM."),
        )
        .fails(&[AlreadyExists])
        .post(
            "/v1/guests/{guest}/networks",
            add_nic,
            about("addGuestNic", "Adds a NIC to a VM."),
        )
        .fails(&[AlreadyExists, LimitReached])
        .post(
            "/v1/guests/{guest}/remove-device",
            remove_device,
            about(
                "removeGuestDevice",
                "Removes a disk, a CD-ROM or a NIC from a VM. A volume is kept.",
            ),
        )
        .post(
            "/v1/guests/{guest}/eject",
            eject,
            about(
                "ejectGuest",
                "Removes all CD-ROMs from a VM. Their volumes are kept.",
            ),
        )
        .delete(
            "/v1/guests/{guest}/pending",
            cancel,
            about(
                "cancelGuestChange",
                "Cancels the part of a VM's change that is not in effect.",
            ),
        )
}

async fn commit(
    api: &Api,
    asked: &ChangeRequest,
    force: ForceQuery,
    decide: impl Fn(&Scoped<'_>) -> Result<Decision, CodedError> + Sync,
) -> Result<Response, ApiError> {
    api.change_object::<Guest>(asked, |state| {
        let Decision { command, again } = decide(state)?;
        let command = force.apply(command);
        Ok(Decision { command, again })
    })
    .await
}

async fn set_nic(
    api: Api,
    Update(name, asked, request): Update<SetNic>,
) -> Result<Response, ApiError> {
    api.change_object::<Guest>(&asked, |state| {
        let mut edit = Edit::of(state, &name)?;
        nics::change(state, &mut edit.wanted.networks, &request)?;
        edit.decide(request.revision)
    })
    .await
}

async fn add_disk(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(force): Query<ForceQuery>,
    Json(request): Json<NewDisk>,
) -> Result<Response, ApiError> {
    force.check(&api)?;
    let asked = requester.request(&request);
    if api.look(|state| asked.done(0, state))?.is_none() {
        replicas::check_new_disk(&api, &name, &request.volume).await?;
    }
    commit(&api, &asked, force, |state| {
        let mut edit = Edit::of(state, &name)?;
        let numbering = match request.cdrom {
            true => (Disk::CDROM, 0),
            // The first disk may have another name, such as `system`.
            false => ("disk", boot_disk(edit.guest).is_some().into()),
        };
        let id = edit.new_id(request.id.as_deref(), numbering)?;
        if request.cdrom && !Disk::is_cdrom(&id) {
            let text = "the id of a CD-ROM must be cdrom followed by a number";
            return Err(CodedError::new(RequestInvalid, text).with_fix("omit the ID"));
        }
        if let Some(what) = DiskSpec::device_state(&id)
            && edit.is_live()
        {
            let text = format!("the {what} disk cannot be added to a running VM");
            return Err(CodedError::new(WrongState, text).with_fix("stop the VM first"));
        }
        edit.wanted.volumes.push(VolumeAttachment {
            id: id.clone(),
            volume: state.resolve::<Volume>(&request.volume)?.id,
            read_only: request.read_only || request.cdrom,
        });
        let connection = request
            .bus
            .map(Connection::on)
            .or_else(|| like_boot_disk(&edit, &id));
        edit.request_slot(&id, request.slot, connection.unwrap_or_default())?;
        edit.decide(None)
    })
    .await
}

/// A connection of the new device `id` for which the guest has a driver. One that boots from NVMe may have none for virtio.
fn like_boot_disk(edit: &Edit<'_>, id: &str) -> Option<Connection> {
    let wanted = edit.wanted.device_set().implied().ok()?;
    let kind = wanted.disk_or_nic(id)?.kind;
    let present = edit.guest.template.devices().ok()?;
    let connection = present.connection(&boot_disk(edit.guest)?.id);
    match kind {
        DeviceKind::Cdrom if connection.bus == DiskBus::Nvme && edit.wanted.hardware.pc.is_pc() => {
            Some(Connection::on(DiskBus::Sata))
        }
        _ => (!Disk::is_cdrom(id)).then_some(connection),
    }
}

async fn add_nic(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(force): Query<ForceQuery>,
    Json(request): Json<NewNetworkCard>,
) -> Result<Response, ApiError> {
    force.check(&api)?;
    commit(&api, &requester.request(&request), force, |state| {
        let mut edit = Edit::of(state, &name)?;
        let id = edit.new_id(request.id.as_deref(), ("net", 0))?;
        edit.request_slot(&id, request.slot, new_hardware::nic_connection(&request)?)?;
        edit.wanted.networks.push(nics::add(state, id, &request)?);
        edit.decide(None)
    })
    .await
}

async fn remove_device(
    api: Api,
    Name(name): Name,
    requester: Requester,
    Query(query): Query<RemoveQuery>,
    Json(request): Json<RemoveDevice>,
) -> Result<Response, ApiError> {
    let asked = requester.request(&request);
    api.change_object::<Guest>(&asked, |state| {
        let mut edit = Edit::of(state, &name)?;
        // No VM depends on the disk of a backup, even if it has no other.
        let disk = edit
            .guest
            .template
            .volumes
            .iter()
            .find(|disk| disk.id == request.id);
        if disk
            .and_then(|disk| state.volume(disk.volume)?.backup.as_ref())
            .is_none()
        {
            check_removable(edit.guest, &request.id, query.force)?;
        }
        // If the removal is pending already, this asks the guest again.
        edit.wanted.volumes.retain(|disk| disk.id != request.id);
        edit.wanted.networks.retain(|nic| nic.id != request.id);
        edit.decide(None)
    })
    .await
}

fn check_removable(guest: &Guest, id: &str, force: bool) -> Result<(), CodedError> {
    let name = &guest.meta.name;
    if !has_device(&guest.template, id) {
        let id: String = id.chars().take(cluster::limits::MAX_NAME_BYTES).collect();
        let text = format!("VM {name} has no disk or NIC {id:?}");
        return Err(
            CodedError::new(NotFound, text).with_fix(format!("`godwit vm show {name}` lists them"))
        );
    }
    let role = match (boot_disk(guest), DiskSpec::device_state(id)) {
        (Some(disk), _) if disk.id == id => "is the boot disk".into(),
        (_, Some(what)) => format!("holds the {what}"),
        _ => return Ok(()),
    };
    let fix = match (guest.ownership.hosts().next(), force) {
        (None, true) => return Ok(()),
        (None, false) => "use --force to remove it anyway",
        (Some(_), _) => "stop the VM, and use --force",
    };
    Err(CodedError::new(WrongState, format!("{id} {role} of VM {name}")).with_fix(fix))
}

fn boot_disk(guest: &Guest) -> Option<&VolumeAttachment> {
    let mut disks = guest.template.volumes.iter();
    disks.find(|disk| !view::is_cdrom(disk) && DiskSpec::device_state(&disk.id).is_none())
}

async fn eject(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    api.change_object::<Guest>(&asked, |state| {
        let mut edit = Edit::of(state, &name)?;
        if !edit.guest.template.volumes.iter().any(view::is_cdrom) {
            let text = format!("VM {} has no CD-ROM", edit.guest.meta.name);
            return Err(CodedError::new(WrongState, text));
        }
        edit.wanted.volumes.retain(|disk| !view::is_cdrom(disk));
        match state.feature_level() < cluster::FeatureLevel::COMMITTED {
            // Older nodes cannot read slots, so with them the remaining devices move up.
            true => Ok(edit.update(None)),
            false => edit.decide(None),
        }
    })
    .await
}

async fn cancel(api: Api, Action(name, asked): Action) -> Result<Response, ApiError> {
    // What the VM has already needs no capacity that it does not have.
    commit(&api, &asked, ForceQuery { force: true }, |state| {
        let mut edit = Edit::of(state, &name)?;
        if edit.guest.controls.change.is_none() {
            let text = format!("VM {} has no pending change", edit.guest.meta.name);
            return Err(CodedError::new(WrongState, text));
        }
        edit.wanted = edit.guest.template.clone();
        edit.decide(None)
    })
    .await
}
