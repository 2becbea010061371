//! Plans a restore over an existing VM (BAK-44). The VM gets the backup's disks and hardware, and keeps everything else.

use godwit_control_plane::state::State;
use godwit_proto::api::{CreateGuest, NewNetworkCard, RestoreFromBackup, VmDefinition};
use godwit_proto::cluster::{
    Guest, GuestTemplate, InPlaceRestore, PlannedVolume, RestoreDetails, project_name,
};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, TargetId};
use godwit_proto::settings::GuestConfig;

use super::{Planner, bounded};
use crate::access::Scoped;
use crate::definition::{definition, without_volumes};
use crate::{new_hardware, view};

/// The VM that `request` replaces with `backup`.
pub(crate) fn find_vm<'a>(
    state: &'a Scoped<'_>,
    backup: &VmDefinition,
    request: &RestoreFromBackup,
) -> Result<&'a Guest, CodedError> {
    if request.isolated
        || request.network.is_some()
        || request.node.is_some()
        || request.replicas.is_some()
    {
        let text = "replace excludes isolated, network, node and replicas";
        return Err(CodedError::new(ErrorCode::RequestInvalid, text)
            .with_fix("omit them; the VM keeps its NICs, its node and its number of replicas"));
    }
    let original = &backup.guest.name;
    let name = request.name.as_ref().unwrap_or(original);
    let name = state.access.new_name_beside(original, name)?;
    // Not even for an operator of both projects, because the VM's members could then read the other project's data.
    if project_name::project(&name) != project_name::project(original) {
        let text = format!("VM {name} is not in the project of the backup");
        return Err(CodedError::new(ErrorCode::RequestInvalid, text)
            .with_fix("restore the backup as a new VM, without --replace"));
    }
    state.guest_named(&name).ok_or_else(|| {
        CodedError::new(ErrorCode::NotFound, format!("VM {name} does not exist"))
            .with_fix("omit --replace to create it, or name the VM to replace with --name")
    })
}

/// Whether the VM `id` has the kernel and the firmware of `wanted` already.
pub(crate) fn boots_alike(state: &State, id: GuestId, wanted: &CreateGuest) -> bool {
    state.guest(id).is_some_and(|vm| {
        let now = definition(state, vm, &vm.template).guest;
        (&now.boot, &now.firmware) == (&wanted.boot, &wanted.firmware)
    })
}

/// Plans the restore of `backup` over `vm`, and adds to the `warnings`.
pub(crate) fn plan(
    state: &Scoped<'_>,
    (target, backup): (TargetId, &VmDefinition),
    request: &RestoreFromBackup,
    vm: &Guest,
    warnings: Vec<String>,
) -> Result<InPlaceRestore, CodedError> {
    let mut planner = Planner {
        state,
        request,
        warnings,
    };
    let template = template(state, backup, vm)?;
    planner.compare(backup, vm, &template);
    let mut details = RestoreDetails {
        skips_damage: request.skip_damaged,
        ..RestoreDetails::default()
    };
    let mut disks = Vec::new();
    let saved = backup.disks.iter().zip(&backup.guest.disks);
    for (new, (saved, attached)) in template.volumes.iter().zip(saved) {
        let current = vm.template.volumes.iter().find(|disk| disk.id == new.id);
        let ((planned, damage), name) = match current.and_then(|disk| state.volume(disk.volume)) {
            // The job gives the new volume the name and the replicas that this one has by then.
            Some(volume) => {
                if backup.id == Some(vm.id.to_string()) && volume.meta.name != attached.volume {
                    return Err(unrelated_volume(
                        vm,
                        &new.id,
                        &volume.meta.name,
                        &attached.volume,
                    ));
                }
                let planned = PlannedVolume {
                    pool: volume.pool,
                    size_bytes: saved.size_bytes,
                    data_bytes: saved.data_bytes,
                    replicas: 1,
                };
                if volume.size_bytes != saved.size_bytes {
                    let size = godwit_system::size::bytes(saved.size_bytes);
                    let text = format!("disk {} has the size {size} again", new.id);
                    planner.warnings.push(text);
                }
                ((planned, planner.damage(&new.id, saved.damage)), None)
            }
            None => {
                let text = format!("disk {} of the backup is added to the VM", new.id);
                planner.warnings.push(text);
                let name = planner.volume_name(&vm.meta.name, &new.id, &attached.volume);
                (planner.disk(saved)?, name)
            }
        };
        disks.push(planned);
        details.damage.push(damage);
        details.volume_names.push(name);
    }
    details.warnings = bounded(planner.warnings);
    Ok(InPlaceRestore {
        target,
        backup: request.backup.clone(),
        template,
        disks,
        details,
    })
}

/// A disk that was added after the backup may have taken the ID of one that was removed.
fn unrelated_volume(vm: &Guest, disk: &str, current: &str, saved: &str) -> CodedError {
    let text = format!(
        "the restore would overwrite volume {current}, which is not in the backup: disk {disk} was volume {saved} then"
    );
    let name = &vm.meta.name;
    CodedError::new(ErrorCode::WrongState, text).with_fix(format!(
        "detach it with `godwit vm disk remove {name} {disk}`, which keeps its data, or restore the backup as a new VM"
    ))
}

/// The backup's hardware, with the NICs, the UUID and the node selector of `vm`.
fn template(
    state: &Scoped<'_>,
    backup: &VmDefinition,
    vm: &Guest,
) -> Result<GuestTemplate, CodedError> {
    let mut wanted = CreateGuest {
        networks: Vec::new(),
        settings: backup.settings.clone(),
        ..backup.guest.clone()
    };
    let mut template = without_volumes(state, &wanted, vm.id)?.template;
    template.networks.clone_from(&vm.template.networks);
    template.hardware.uuid = vm.template.hardware.uuid;
    template.adopt_selector(&vm.template);
    // The guest OS names an interface after its slot, so a NIC that the backup has returns to the slot that it had then.
    let place = |nic: NewNetworkCard| {
        let saved = backup.guest.networks.iter().find(|old| old.id == nic.id);
        saved.cloned().unwrap_or(NewNetworkCard {
            slot: None,
            interface_name: nic.interface_name.filter(|_| template.hardware.pc.is_pc()),
            ..nic
        })
    };
    let nics = definition(state, vm, &vm.template).guest.networks;
    wanted.networks = nics.into_iter().map(place).collect();
    template.slots = new_hardware::slots(&template, &wanted)?;
    Ok(template)
}

impl Planner<'_> {
    /// Warns of what `vm` loses with `template`, apart from the content of its disks.
    fn compare(&mut self, backup: &VmDefinition, vm: &Guest, template: &GuestTemplate) {
        let uuid = vm.template.hardware.uuid.unwrap_or(vm.id).to_string();
        let saved_uuid = backup.guest.hardware.uuid.as_ref().or(backup.id.as_ref());
        if backup.id != Some(vm.id.to_string()) && saved_uuid.is_some_and(|saved| *saved != uuid) {
            self.warnings.push(
                "the backup is of another VM, whose MAC addresses and UUID the guest OS may expect"
                    .into(),
            );
        }
        for disk in &vm.template.volumes {
            if template.volumes.iter().all(|new| new.id != disk.id) {
                self.warnings.push(format!(
                    "disk {} is not in the backup, so it is detached; its volume {} is kept",
                    disk.id,
                    view::named_volume(self.state, disk.volume).name
                ));
            }
        }
        let before = GuestConfig::with(vm, &vm.template);
        let changed = before.differences(GuestConfig::with(vm, template));
        let names = Vec::from_iter(changed.iter().map(|(setting, ..)| setting.name));
        if !names.is_empty() {
            self.warnings.push(format!(
                "these settings return to their values in the backup ({})",
                names.join(", ")
            ));
        }
        if vm.controls.change.is_some() {
            self.warnings
                .push("the VM's pending hardware change is discarded".into());
        }
    }
}
