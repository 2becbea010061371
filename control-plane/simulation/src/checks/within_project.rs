//! Within the project: its use never exceeds its quota, and no VM has a volume or a migration of another project.
//! No two VMs have the same LAN address.

use godwit_control_plane::state::State;
use godwit_proto::cluster::{Object, Project};

use crate::projects::{PROJECT, PROJECT_ID};
use crate::world::World;

impl World {
    /// Called when an entry is committed.
    pub(crate) fn check_project(&mut self) {
        if self.setup.has_project()
            && let Some(what) = excess(&self.truth).or_else(|| crossing(&self.truth))
        {
            self.fail(format!("within the project: {what}"));
        }
    }
}

/// Counts by itself, so that a mistake in [`State::used_by`] is found too.
fn excess(state: &State) -> Option<String> {
    let Project {
        quota,
        address_limit,
        ..
    } = state.object::<Project>(PROJECT_ID)?;
    let addresses = Vec::from_iter(state.guests().filter_map(|vm| vm.details.address));
    if let Some(address) = addresses
        .iter()
        .enumerate()
        .find_map(|(index, one)| addresses[..index].contains(one).then_some(one))
    {
        return Some(format!("two VMs have the address {address}"));
    }
    let (mut vms, mut vcpus, mut memory_bytes) = (0, 0, 0);
    for guest in state.guests().filter(|it| it.project() == Some(PROJECT)) {
        vms += 1;
        vcpus += u64::from(guest.template.vcpus);
        memory_bytes += guest.template.memory_bytes;
    }
    let volumes = state.volumes().filter(|it| it.project() == Some(PROJECT));
    let disk_bytes: u64 = volumes.map(|volume| volume.size_bytes).sum();
    let all = [
        ("VMs", vms, quota.vms),
        (
            "LAN addresses",
            addresses.len() as u64,
            address_limit.map(u64::from),
        ),
        ("vCPUs", vcpus, quota.vcpus),
        ("bytes of memory", memory_bytes, quota.memory_bytes),
        ("bytes of disk space", disk_bytes, quota.disk_bytes),
    ];
    all.into_iter().find_map(|(what, used, limit)| {
        let limit = limit.filter(|limit| used > *limit)?;
        Some(format!("it uses {used} of {limit} {what}"))
    })
}

fn crossing(state: &State) -> Option<String> {
    let volumes = state
        .volumes()
        .filter_map(|volume| Some((&volume.meta.name, volume.project(), volume.attached?)));
    let migrations = state
        .migrations()
        .map(|migration| (&migration.meta.name, migration.project(), migration.guest));
    volumes
        .chain(migrations)
        .find_map(|(name, project, guest)| {
            let guest = state.guest(guest).filter(|it| it.project() != project)?;
            Some(format!("{name} belongs to VM {}", guest.meta.name))
        })
}
