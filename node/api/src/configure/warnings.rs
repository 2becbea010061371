//! Warns about valid settings with which a VM may not start.

use godwit_control_plane::state::State;
use godwit_proto::cluster::{Guest, GuestTemplate};
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{DiskSpec, HugePages, Kernel};
use godwit_proto::settings::GuestConfig;

use super::has_uefi;
use crate::edit::has_device;
use crate::placing::could_start;
use crate::service::Api;

/// The setting `ports` does not replace the ports that have a label.
pub(super) fn of_labeled_ports(api: &Api, guest: &Guest, wanted: &GuestConfig) {
    let labels = guest.published_ports().map(|port| port.label().0);
    let kept = Vec::from_iter(labels.filter(|key| wanted.labels.value(key).is_some()));
    if !kept.is_empty() {
        api.access.warn(format!("further ports stay published, by these labels: {}; remove a label to withdraw its port", kept.join(", ")));
    }
}

/// Adds the warnings to the response. `guest` is the VM before its change to `wanted`.
pub(super) async fn warn(api: &Api, guest: &Guest, wanted: &GuestTemplate) {
    let (name, before) = (&guest.meta.name, GuestConfig::of(guest).template);
    if before == *wanted {
        return;
    }
    let mut warnings = Vec::from_iter(boot_warning(guest, wanted));
    for path in new_boot_files(guest, wanted) {
        if matches!(api.cluster.allows(path.clone()).await, Ok(false)) {
            warnings.push(format!(
                "{path} does not exist on this node; VM {name} can boot only on a node that has it"
            ));
        }
    }
    warnings.extend(maximum_warnings(guest, wanted));
    // The cluster does not know the nodes' reserves.
    if wanted.huge_pages == HugePages::Huge2M && before.huge_pages != wanted.huge_pages {
        let pages = wanted.memory_bytes >> 21;
        warnings.push(format!(
            "the next start of VM {name} fails unless its node has {pages} free huge pages; see HugePages_Free in /proc/meminfo"
        ));
    }
    warnings.extend(api.look(|state| placement_warning(state, guest, &before, wanted)));
    for warning in warnings {
        api.access.warn(warning);
    }
}

fn placement_warning(
    state: &State,
    guest: &Guest,
    before: &GuestTemplate,
    wanted: &GuestTemplate,
) -> Option<String> {
    let (name, selector) = (&guest.meta.name, &wanted.node_selector);
    let mut nodes = state.nodes().filter(|node| !node.is_witness());
    if *selector != before.node_selector && !nodes.any(|node| node.meta.labels.matches(selector)) {
        return Some(format!(
            "no node has the firmware and the labels that VM {name} now needs, so it cannot start with these settings"
        ));
    }
    let now = state.guest(guest.id)?;
    (!could_start(state, now, wanted) && could_start(state, now, before)).then(|| {
        format!("at present, no node has the capacity and the features to start VM {name} with these settings")
    })
}

/// Only the next start can tell whether the disks suit another way to boot.
fn boot_warning(guest: &Guest, wanted: &GuestTemplate) -> Option<String> {
    let before = GuestConfig::of(guest).template;
    let first = |template: &GuestTemplate| {
        let mut ids = template.volumes.iter().map(|disk| disk.id.clone());
        ids.find(|id| DiskSpec::device_state(id).is_none())
    };
    let needs = |template: &GuestTemplate| match &template.firmware {
        Some(Firmware::Bios) => Some("a boot loader for a BIOS"),
        Some(_) => Some("a boot loader for UEFI"),
        None if template.boot.is_test_guest() => None,
        None => match &template.boot.kernel {
            Kernel::File(path) if path != Kernel::FIRST_DISK => None,
            _ => Some("a Linux kernel"),
        },
    };
    let (name, needed) = (&guest.meta.name, needs(wanted)?);
    if needs(&before) == Some(needed) && first(&before) == first(wanted) {
        return None;
    }
    let mut warning = match first(wanted) {
        Some(disk) => format!("VM {name} now boots from {disk} first, which needs {needed} there"),
        None => format!("VM {name} has no disk to boot from"),
    };
    if has_uefi(wanted) && !has_device(wanted, DiskSpec::UEFI_VARIABLES) {
        warning += &format!(
            "; without a 1 MiB disk with the ID {}, it keeps no boot entries",
            DiskSpec::UEFI_VARIABLES
        );
    }
    Some(warning)
}

/// The files of the host that the VM boots from only after the change.
fn new_boot_files(guest: &Guest, wanted: &GuestTemplate) -> Vec<String> {
    let files = |template: &GuestTemplate| {
        let mut files = Vec::new();
        if let Kernel::File(path) = &template.boot.kernel
            && path != Kernel::FIRST_DISK
        {
            files.push(path.clone());
        }
        files.extend(template.boot.initrd.clone());
        if let Some(Firmware::File(path)) = &template.firmware {
            files.push(path.clone());
        }
        files
    };
    let (before, mut added) = (files(&GuestConfig::of(guest).template), files(wanted));
    added.retain(|path| !before.contains(path));
    added
}

/// A VM may outgrow its maxima with a restart, so only a new one that is too small is a mistake.
fn maximum_warnings(guest: &Guest, wanted: &GuestTemplate) -> Vec<String> {
    let (old, new) = (GuestConfig::of(guest).template.hardware, &wanted.hardware);
    let maxima = [
        (
            "vCPUs",
            old.max_vcpus.into(),
            new.max_vcpus.into(),
            wanted.vcpus.into(),
        ),
        (
            "memory",
            old.max_memory_bytes,
            new.max_memory_bytes,
            wanted.memory_bytes,
        ),
    ];
    let name = &guest.meta.name;
    maxima
        .into_iter()
        .filter(|(_, old, new, size)| old != new && (1..*size).contains(new))
        .map(|(what, ..)| format!("the maximum for the {what} of VM {name} is below its size, and is raised to it at each start"))
        .collect()
}
