//! Describes a VM by the request that would create it, which is how clones and backups copy its configuration.

use godwit_control_plane::state::State;
use godwit_proto::api::{
    CreateGuest, DiskDefinition, NewDisk, NewNetworkCard, VmDefinition, label_map,
};
use godwit_proto::cluster::{Guest, GuestTemplate, NewGuest, PublishedPort};
use godwit_proto::codes::CodedError;
use godwit_proto::device::Queues;
use godwit_proto::id::{GuestId, VolumeId};

use super::{placing, view};
use crate::access::Scoped;

/// The name of a disk's file in a backup.
#[must_use]
pub fn disk_file_name(disk: &str) -> String {
    format!("{disk}.raw")
}

/// The definition of `guest` with `template`, which may be that of a snapshot. The sizes of the data are 0.
#[must_use]
pub fn definition(state: &State, guest: &Guest, template: &GuestTemplate) -> VmDefinition {
    let devices = template
        .devices()
        .ok()
        .filter(|_| !template.slots.is_implied())
        .unwrap_or_default();
    let slot = |id: &str| devices.disk_or_nic(id).map(|device| device.slot);
    let disks = template.volumes.iter().map(|disk| NewDisk {
        volume: view::named_volume(state, disk.volume).name,
        id: Some(disk.id.clone()),
        read_only: disk.read_only,
        cdrom: view::is_cdrom(disk),
        slot: slot(&disk.id),
    });
    let networks = template.networks.iter().map(|nic| NewNetworkCard {
        network: view::named_network(state, nic.network).name,
        id: Some(nic.id.clone()),
        mac: Some(view::mac(nic.mac)),
        address: None,
        anti_spoofing: Some(nic.filter.anti_spoofing),
        host_isolation: Some(nic.filter.host_isolation),
        slot: slot(&nic.id),
    });
    let files = template.volumes.iter().map(|disk| {
        let volume = state.volume(disk.volume);
        DiskDefinition {
            file: disk_file_name(&disk.id),
            pool: volume
                .map(|volume| view::named_pool(state, volume.pool).name)
                .unwrap_or_default(),
            replicas: volume
                .and_then(|volume| volume.replication.as_ref())
                .map_or(1, |found| found.wanted),
            size_bytes: volume.map_or(0, |volume| volume.size_bytes),
            data_bytes: 0,
        }
    });
    let request = CreateGuest {
        name: guest.meta.name.clone(),
        labels: label_map(&guest.labels()),
        vcpus: template.vcpus,
        memory_bytes: template.memory_bytes,
        huge_pages: Some(template.huge_pages.into()),
        cpu: template.cpu.into(),
        boot: template.boot.clone().into(),
        firmware: template.firmware.as_ref().map(ToString::to_string),
        disks: disks.collect(),
        networks: networks.collect(),
        queues: Some(if template.queues == Queues::PerVcpu {
            0
        } else {
            template.queues.count(template.vcpus)
        }),
        rng: template.rng,
        guest_agent: template.guest_agent,
        hardware: template.hardware.into(),
        node_selector: label_map(&template.node_selector),
        failover: guest.failover.into(),
        replicas: None,
        tuning: guest.tuning.into(),
        start: false,
        node: None,
    };
    VmDefinition {
        guest: request,
        disks: files.collect(),
    }
}

/// Removes what only one VM can have: its MAC addresses, and with them its IP addresses, its UUID and its published ports.
pub(super) fn remove_identity(request: &mut CreateGuest) {
    request.hardware.uuid = None;
    request.networks.iter_mut().for_each(|nic| nic.mac = None);
    request
        .labels
        .retain(|key, value| PublishedPort::from_label(key, value).is_none());
}

/// The VM of `request`, whose volumes a job has yet to create.
pub(super) fn without_volumes(
    state: &Scoped<'_>,
    request: &CreateGuest,
    id: GuestId,
) -> Result<NewGuest, CodedError> {
    // A definition without these options is from before they existed. The defaults of new VMs would change its devices.
    let mut request = request.clone();
    request.hardware.hot_plug.get_or_insert(false);
    request.hardware.balloon.get_or_insert(false);
    request.hardware.watchdog.get_or_insert(false);
    placing::new_guest_with(state, &request, id, |_| Ok(VolumeId::from_bytes([0; 16])))
}
