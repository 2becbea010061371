//! Decides what a node does about a hardware change, from what the VM's process says that it has (`docs/spec/hot-plug.md`).

use godwit_proto::cluster::{
    ChangeStatus, Command, DesiredGuest, GuestControl, HardwareReport, HardwareTarget, Role,
    RunIntent, limits,
};
use godwit_proto::id::NodeId;
use godwit_proto::process::HardwareStatus;

use crate::commands;
use crate::state::is_active;

/// A change of a VM that runs on this node.
#[derive(Clone, Copy, Debug)]
pub struct Change<'a> {
    guest: &'a DesiredGuest,
    /// What the process is to have.
    pub target: &'a HardwareTarget,
}

impl<'a> Change<'a> {
    /// The change of `guest`, if there is one that its node can apply or watch now.
    #[must_use]
    pub fn of(guest: &'a DesiredGuest) -> Option<Self> {
        let is_running = is_active(&guest.observed);
        let target = guest.controls.target.as_ref()?;
        (is_running && guest.role == Role::Owner && guest.intent == RunIntent::Running)
            .then_some(Self { guest, target })
    }

    /// The IDs of the disks and NICs that must be added.
    pub fn missing(&self, status: &HardwareStatus) -> impl Iterator<Item = &'a str> {
        let machine = &self.guest.machine;
        let ids = machine
            .disks
            .iter()
            .map(|disk| &disk.id)
            .chain(machine.nets.iter().map(|net| &net.id));
        ids.filter(|id| !status.devices.contains(id) && !self.target.remove.contains(id))
            .map(String::as_str)
    }

    /// What the guest has yet to do, as a sentence.
    #[must_use]
    pub fn awaited(&self, status: &HardwareStatus) -> Option<String> {
        let mut parts = Vec::new();
        for id in self
            .target
            .remove
            .iter()
            .filter(|id| status.devices.contains(id))
        {
            parts.push(match status.mounted.iter().find(|(disk, _)| disk == id) {
                Some((_, path)) if path.is_empty() => format!(
                    "the guest agent has not said whether {id} is mounted; \
                     remove it again when the agent responds"
                ),
                Some((_, path)) => {
                    format!("the guest has mounted {id} at {path}; unmount it, and remove it again")
                }
                None => format!("the guest has not released {id}"),
            });
        }
        if status.vcpus > self.target.vcpus {
            parts.push(format!(
                "the guest has not released {} of its vCPUs",
                status.vcpus - self.target.vcpus
            ));
        }
        let (has, wanted) = (
            status.plugged_memory_bytes >> 20,
            self.target.memory_bytes >> 20,
        );
        if has != wanted {
            parts.push(format!(
                "the guest uses {has} MiB of memory instead of {wanted} MiB"
            ));
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    /// The command that ends this attempt. `failure` is why the node could not do its own part.
    ///
    /// The command may be committed at any later time, and frees what `status` lacks. So `status` must come from a process
    /// that rejects all further requests of this generation (HOT-04).
    #[must_use]
    pub fn report(
        &self,
        node: NodeId,
        status: &HardwareStatus,
        failure: Option<String>,
    ) -> Command {
        let line = |text: String| {
            text[..text.floor_char_boundary(limits::MAX_TEXT_BYTES)].replace(char::is_control, " ")
        };
        let failure = failure.or_else(|| self.shortfall(status));
        let failure = failure.map(line).map(ChangeStatus::Failed);
        self.command(GuestControl::Report(HardwareReport {
            node,
            epoch: self.guest.epoch,
            generation: self.guest.generation,
            devices: status.devices.clone(),
            vcpus: status.vcpus,
            memory_bytes: status.memory_bytes,
            problem: failure.or_else(|| {
                self.awaited(status)
                    .map(line)
                    .map(ChangeStatus::AwaitsGuest)
            }),
        }))
    }

    /// The command that begins another attempt, if the guest has done some of its part since the last one.
    #[must_use]
    pub fn progress(&self, node: NodeId, status: &HardwareStatus) -> Option<Command> {
        let has_freed_memory = status.memory_bytes == self.target.memory_bytes
            && status.memory_bytes < self.guest.machine.memory_bytes;
        let has_progress = status.has_ejected || has_freed_memory || self.awaited(status).is_none();
        has_progress.then(|| self.command(GuestControl::Progress(node, self.guest.epoch)))
    }

    /// What the node has not added. The reason may have been lost with an earlier daemon.
    fn shortfall(&self, status: &HardwareStatus) -> Option<String> {
        let mut parts: Vec<&str> = self.missing(status).collect();
        parts.extend((status.vcpus < self.target.vcpus).then_some("vCPUs"));
        parts.extend((status.memory_bytes < self.target.memory_bytes).then_some("memory"));
        (!parts.is_empty()).then(|| format!("the node could not add {}", parts.join(", ")))
    }

    fn command(&self, control: GuestControl) -> Command {
        commands::control(self.guest.id, control)
    }
}
