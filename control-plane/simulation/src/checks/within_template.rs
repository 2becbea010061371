//! Within the template: a process that is not fenced has only volumes that are attached to its VM, and an owner has no more
//! vCPUs or memory than the scheduler counts. Same hardware: both ends of a handover were built alike.

use godwit_control_plane::controller::machine;
use godwit_proto::cluster::Guest;

use crate::hardware::Hardware;
use crate::host::Key;
use crate::world::World;

impl World {
    /// Called when an entry is committed, and when a process changes its hardware.
    pub(crate) fn check_hardware(&mut self) {
        if !self.setup.changes_hardware() {
            return;
        }
        let mut all = self.hosts.iter().flat_map(|host| &host.processes);
        let wrong = all.find_map(|((id, epoch), process)| {
            let guest = self.truth.guest(*id).filter(|_| process.ended.is_none())?;
            let is_owner = guest.ownership.runners().any(|runner| runner.1 == *epoch);
            let (hardware, template) = (&process.hardware, &guest.template);
            let mut volumes = hardware.devices.values().flatten();
            let is_attached = |volume| {
                self.truth
                    .volume(volume)
                    .is_some_and(|it| it.attached == Some(*id))
            };
            let what = if (is_owner || process.runs()) && !volumes.all(|it| is_attached(*it)) {
                "a volume that is not attached to it"
            } else if is_owner
                && (hardware.vcpus > template.vcpus
                    || hardware.memory_bytes() > template.memory_bytes)
            {
                "more vCPUs or memory than it is allocated"
            } else {
                return None;
            };
            Some(format!(
                "within the template: {} at {epoch} has {what}: {hardware:?}",
                guest.meta.name
            ))
        });
        if let Some(what) = wrong {
            self.fail(what);
        }
    }

    /// Called at a handover. The real migration would fail.
    pub(crate) fn check_same_hardware(&mut self, key: Key, source: &Hardware, target: &Hardware) {
        if !fits(source, target) {
            self.fail(format!(
                "same hardware: {} moves from {source:?} to {target:?}",
                key.0
            ));
        }
    }

    /// Whether the VM could migrate to a process that is built from its template.
    pub(crate) fn matches_template(&self, guest: &Guest, hardware: &Hardware) -> bool {
        fits(hardware, &Hardware::of(&machine(&self.truth, guest)))
    }
}

/// A guest frees memory without a request, so the source may have less.
fn fits(source: &Hardware, target: &Hardware) -> bool {
    (&source.devices, source.vcpus) == (&target.devices, target.vcpus)
        && source.memory_bytes() <= target.memory_bytes()
}
