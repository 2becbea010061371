//! Turns an edit of a VM's configuration into the command that suits the VM's state.

use godwit_control_plane::scheduler::Rejection;
use godwit_control_plane::state::{Refusal, State};
use godwit_proto::cluster::{Command, FeatureLevel, Guest, GuestCommand, GuestEdit, GuestTemplate};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::device::{Connection, DeviceError, Requested};
use godwit_proto::guest::DiskSpec;
use godwit_proto::id::Revision;

use super::find;
use super::service::Decision;
use crate::access::Scoped;

/// An edit of a running or stopped VM. It fails with a conflict if the VM changes before it is applied.
pub(super) struct Edit<'a> {
    state: &'a State,
    pub(super) guest: &'a Guest,
    /// The configuration to edit, which includes the VM's pending change.
    pub(super) wanted: GuestTemplate,
    /// The ID of a new device, and the slot and the connection that were requested for it.
    added: Option<(String, Option<u8>, Connection)>,
}

impl<'a> Edit<'a> {
    pub(super) fn of(state: &'a Scoped<'_>, name: &str) -> Result<Self, CodedError> {
        let guest = find::guest(state, name)?;
        Ok(Self {
            state,
            guest,
            wanted: latest(guest).clone(),
            added: None,
        })
    }

    /// Whether the edit changes a running VM. Below feature level 3 the cluster rejects that, and says to stop the VM.
    pub(super) fn is_live(&self) -> bool {
        self.guest.ownership.hosts().next().is_some()
            && self.state.feature_level() >= FeatureLevel::COMMITTED
    }

    /// The ID of a new device: the `requested` one, or `prefix` with the lowest free number from `first` on.
    pub(super) fn new_id(
        &self,
        requested: Option<&str>,
        (prefix, first): (&str, u32),
    ) -> Result<String, CodedError> {
        let is_taken =
            |id: &str| has_device(&self.guest.template, id) || has_device(&self.wanted, id);
        // A rollback replaces the volume of each disk that has the ID of one in the snapshot.
        let snapshot_with = |id: &str| {
            let mut snapshots = self.state.snapshots_of(self.guest.id);
            let found =
                snapshots.find(|found| found.template.volumes.iter().any(|disk| disk.id == id));
            found.map(|found| found.meta.name.clone())
        };
        if let Some(id) = requested {
            if is_taken(id) {
                let text = format!("VM {} already has a device {id}", self.guest.meta.name);
                return Err(CodedError::new(ErrorCode::AlreadyExists, text)
                    .with_fix("choose another ID, or omit it"));
            }
            // A device finds its state only under this ID.
            if DiskSpec::device_state(id).is_none()
                && let Some(snapshot) = snapshot_with(id)
            {
                let text = format!(
                    "snapshot {snapshot} has a disk {id}, which would replace the new device in a rollback"
                );
                return Err(CodedError::new(ErrorCode::InUse, text)
                    .with_fix("choose another ID, or delete the snapshot"));
            }
            return Ok(id.into());
        }
        let mut ids = (first..).map(|number| format!("{prefix}{number}"));
        let free = ids.find(|id| !is_taken(id) && snapshot_with(id).is_none());
        Ok(free.expect("a VM has fewer devices than there are numbers"))
    }

    /// Puts the new device `id` in `slot`, if one is requested, and connects it.
    pub(super) fn request_slot(
        &mut self,
        id: &str,
        slot: Option<u8>,
        connection: Connection,
    ) -> Result<(), CodedError> {
        if slot.is_some() && self.is_live() {
            let text = "a device that is added to a running VM gets the lowest free PCI slot";
            return Err(CodedError::new(ErrorCode::RequestInvalid, text)
                .with_fix("omit the slot, or stop the VM first"));
        }
        self.added = Some((id.into(), slot, connection));
        Ok(())
    }

    /// The command. `read` is the revision that the client last saw, if it has said so.
    pub(super) fn decide(self, read: Option<u64>) -> Result<Decision, CodedError> {
        let guest = self.guest;
        Ok(decision(guest, vec![self.finish(read)?], read))
    }

    /// The command for a stopped VM, with the slots that `wanted` has.
    pub(super) fn update(self, read: Option<u64>) -> Decision {
        decision(
            self.guest,
            vec![GuestEdit::Template(Box::new(self.wanted))],
            read,
        )
    }

    /// The edit, as a step of a command.
    pub(super) fn finish(mut self, read: Option<u64>) -> Result<GuestEdit, CodedError> {
        // The cluster assigns the slots of a running VM, and takes only the connection of a new device from the command.
        let has_connection = self
            .added
            .as_ref()
            .is_some_and(|(.., connection)| *connection != Connection::default());
        if !self.is_live() || has_connection {
            let kept = self.keep_slots();
            kept.map_err(|error| CodedError::from_error(ErrorCode::RequestInvalid, &error))?;
        }
        if !self.is_live() {
            return Ok(GuestEdit::Template(Box::new(self.wanted)));
        }
        // A client with an outdated revision must get a conflict, whatever else is wrong.
        if read.is_none_or(|read| read == self.guest.meta.revision.get())
            && let Err(refusal @ Refusal::DoesNotFit { .. }) =
                self.state.plan_change(self.guest, &self.wanted)
        {
            return Err(explain(&refusal));
        }
        Ok(GuestEdit::Hardware {
            // A pending size was admitted already, perhaps by force.
            use_reserve: !needs_more(&self.wanted, latest(self.guest)),
            wanted: Box::new(self.wanted),
        })
    }

    fn keep_slots(&mut self) -> Result<(), DeviceError> {
        // A VM with too many devices has no slots.
        let before = self.guest.template.devices().unwrap_or_default();
        let added = self
            .added
            .as_ref()
            .map(|&(ref id, slot, connection)| Requested {
                id,
                slot,
                connection,
            });
        self.wanted.slots = self.wanted.device_set().change(&before, added.as_slice())?;
        Ok(())
    }
}

/// The command that makes `edits`. What they leave out must stay as it was read just now.
pub(super) fn decision(guest: &Guest, mut edits: Vec<GuestEdit>, read: Option<u64>) -> Decision {
    let expected = Some(read.map_or(guest.meta.revision, Revision::new));
    let command = match edits.len() {
        1 => edits.remove(0).command(guest.id, expected),
        _ => GuestCommand::Configure {
            guest: guest.id,
            edits,
            expected,
        },
    };
    Decision {
        command: Command::Guest(command),
        again: read.is_none(),
    }
}

/// Whether `template` has a disk or a NIC with this ID.
pub(super) fn has_device(template: &GuestTemplate, id: &str) -> bool {
    template.volumes.iter().any(|disk| disk.id == id)
        || template.networks.iter().any(|nic| nic.id == id)
}

/// The configuration that the VM has at its next start.
fn latest(guest: &Guest) -> &GuestTemplate {
    let change = guest.controls.change.as_ref();
    change.map_or(&guest.template, |change| &change.wanted)
}

/// Whether fewer nodes may be able to take the VM over.
fn needs_more(after: &GuestTemplate, before: &GuestTemplate) -> bool {
    after.vcpus > before.vcpus
        || after.memory_bytes > before.memory_bytes
        || after.volumes.len() > before.volumes.len()
        || after.networks.len() > before.networks.len()
}

/// The usual fixes are those for a VM that has no node yet.
fn explain(refusal: &Refusal) -> CodedError {
    let error = refusal.to_coded_error();
    let Refusal::DoesNotFit { rejections, .. } = refusal else {
        return error;
    };
    let is_size = |rejection: &Rejection| {
        matches!(
            rejection,
            Rejection::Memory { .. } | Rejection::Cpu { .. } | Rejection::SoftwareVcpus { .. }
        )
    };
    error.with_fix(match rejections.iter().all(is_size) {
        true => "choose a smaller size, or migrate the VM to a node where it fits: `godwit vm set --migrate` does that",
        false => "use a volume, network or device that the VM's node has, or migrate the VM first",
    })
}
