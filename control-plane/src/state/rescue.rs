//! A rescue boot gives a VM another template until it next stops or reboots (`docs/spec/guest-access.md`).
//!
//! The template itself changes, so that placement, migrations and failovers know the firmware and the CD-ROM.

use godwit_proto::api::{Disk, RescueFirmware};
use godwit_proto::cluster::{
    EventKind, Guest, GuestFact, GuestReport, GuestTemplate, ObjectRef, Owner, Rescue, RescueBoot,
    RunIntent, VolumeAttachment, project_name,
};
use godwit_proto::device::{Connection, Requested};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{BootSpec, Kernel};
use godwit_proto::id::GuestId;
use godwit_proto::pc::MachineType;

use super::{Context, Refusal, State, VmAction};

impl State {
    pub(super) fn begin_rescue(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
        boot: &RescueBoot,
    ) -> Result<ObjectRef, Refusal> {
        self.check_not_test_vm(id)?;
        let guest = self.want_stopped(id, None, VmAction::Edit)?;
        let volume = self.volumes.want(boot.volume)?;
        if project_name::project(&volume.meta.name) != project_name::project(&guest.meta.name) {
            return Err(Refusal::invalid("volume", "must be in the VM's project"));
        }
        // The end of the rescue boot may delete it.
        if volume.attached.is_some() {
            return Err(Refusal::invalid("volume", "must not be attached to a VM"));
        }
        let template = rescue_template(&guest.template, boot)?;
        self.update_guest(context, id, &template, None)?;
        let mut rescued = self.guests.want(id)?.clone();
        rescued.controls.rescue = Some(Box::new(Rescue {
            original: guest.template,
            temporary: boot.is_temporary.then_some(boot.volume),
        }));
        self.put_guest(context, rescued);
        let message = format!("VM {} boots a rescue system next", guest.meta.name);
        Ok(self.updated(context, ObjectRef::Guest(id), message))
    }

    pub(super) fn cancel_rescue(
        &mut self,
        context: &Context<'_>,
        id: GuestId,
    ) -> Result<ObjectRef, Refusal> {
        let mut guest = self.want_stopped(id, None, VmAction::Delete)?;
        if guest.controls.rescue.is_none() {
            return Err(Refusal::guest_state(&guest, "has no rescue boot", ""));
        }
        self.end_rescue(context, &mut guest);
        self.put_guest(context, guest);
        Ok(ObjectRef::Guest(id))
    }

    /// Boots the VM's own system, after its rescue system has reset it.
    pub(super) fn leave_rescue_system(
        &mut self,
        context: &Context<'_>,
        guest: &Guest,
        report: &GuestReport,
    ) -> Result<(), Refusal> {
        if let Owner::Node { node, .. } = guest.ownership.owner {
            self.finish_reboot(context, guest, node);
            return Ok(());
        }
        // This aborts its migration. The controller then starts it.
        let message = format!("VM {} shut down to reboot", guest.meta.name);
        self.ended(context, guest, report, EventKind::Stopped, message)?;
        let mut released = self.guests.want(guest.id)?.clone();
        self.end_rescue(context, &mut released);
        self.put_guest(context, released);
        Ok(())
    }

    /// Gives a VM without a process its own template back.
    pub(super) fn end_rescue(&mut self, context: &Context<'_>, guest: &mut Guest) {
        let Some(rescue) = guest.controls.rescue.take() else {
            return;
        };
        // Only the growth of a disk can be pending, and applying that would bring the rescue system's template back.
        guest.controls.change = None;
        self.replace_template(context, guest, rescue.original);
        guest.meta.generation = guest.meta.generation.next();
        if let Some(volume) = rescue.temporary {
            self.discard_volume(context, volume);
        }
        let message = format!("ended the rescue boot of VM {}", guest.meta.name);
        self.updated(context, ObjectRef::Guest(guest.id), message);
    }
}

/// Whether a VM that is to keep running has stopped because its rescue system rebooted.
pub(super) fn has_reset(guest: &Guest, report: &GuestReport) -> bool {
    let fact = report.note.as_ref().and_then(|note| note.fact.as_ref());
    fact == Some(&GuestFact::Reset)
        && guest.controls.rescue.is_some()
        && guest.intent == RunIntent::Running
}

/// Rejects what would be lost when the VM gets its own template back, or would make the rescue system permanent.
///
/// # Errors
/// The VM is in a rescue boot.
pub fn check_not_in_rescue(guest: &Guest) -> Result<(), Refusal> {
    match guest.controls.rescue {
        None => Ok(()),
        Some(_) => Err(Refusal::guest_state(
            guest,
            "is in a rescue boot",
            "end that first with `godwit vm rescue VM --end`",
        )),
    }
}

fn rescue_template(own: &GuestTemplate, boot: &RescueBoot) -> Result<GuestTemplate, Refusal> {
    let mut template = own.clone();
    let is_taken = |id: &String| {
        own.volumes.iter().any(|disk| disk.id == *id)
            || own.networks.iter().any(|nic| nic.id == *id)
    };
    let mut ids = (0_u32..).map(|number| format!("{}{number}", Disk::CDROM));
    let id = ids.find(|id| !is_taken(id)).unwrap_or_default();
    let cdrom = VolumeAttachment {
        id: id.clone(),
        volume: boot.volume,
        read_only: true,
    };
    template.volumes.insert(0, cdrom);
    template.boot = BootSpec {
        kernel: Kernel::BuiltIn,
        initrd: None,
        cmdline: None,
    };
    template.firmware = match (boot.firmware, &own.firmware) {
        // Its variables may not fit the node's firmware.
        (RescueFirmware::Uefi, Some(Firmware::File(_))) => own.firmware.clone(),
        (RescueFirmware::Uefi, _) => Some(Firmware::Installed),
        (RescueFirmware::Bios, _) => Some(Firmware::Bios),
    };
    if !matches!(template.firmware, Some(Firmware::File(_))) {
        // Only there does the order of the disks outrank the boot entries that the guest has stored.
        template.hardware.pc.machine = MachineType::Pc;
    }
    template.adopt_selector(own);
    let added = Requested {
        id: &id,
        slot: None,
        connection: Connection::default(),
    };
    let before = own.devices().unwrap_or_default();
    template.slots = (template.device_set().change(&before, &[added]))
        .map_err(|error| Refusal::invalid("the CD-ROM drive", format!("does not fit: {error}")))?;
    Ok(template)
}
