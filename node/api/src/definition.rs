//! Describes a VM by the request that would create it, which is how clones and backups copy its configuration.
//!
//! No pattern here has `..`: a new field of a VM or a volume does not compile until a backup includes it or omits it on purpose (BAK-29).

use std::collections::BTreeMap;

use godwit_control_plane::state::State;
use godwit_proto::api::{
    CpuBaseline, CreateGuest, DiskDefinition, Named, NewDisk, NewNetworkCard, OtherSettings,
    VmDefinition, label_map,
};
use godwit_proto::cluster::{
    CpuChoice, Guest, GuestControls, GuestOptions, GuestPreferences, GuestTemplate, GuestTuning,
    Meta, NetworkAttachment, NewGuest, NicFilter, PublishedPort, Replication, ResourceLimits,
    Volume, VolumeAttachment, project_name,
};
use godwit_proto::codes::CodedError;
use godwit_proto::device::DiskBus;
use godwit_proto::device::Queues;
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::{GuestId, VolumeId};
use godwit_proto::settings::GuestConfig;

use super::{placing, view};
use crate::access::Scoped;

/// The settings by which the LAN reaches a VM.
pub(super) const LAN_SETTINGS: [&str; 2] = ["address", "ports"];

/// The name of a disk's file in a backup.
#[must_use]
pub fn disk_file_name(disk: &str) -> String {
    format!("{disk}.raw")
}

/// The definition of `guest` with `template`, which may be that of a snapshot. The sizes of the data are 0.
#[must_use]
pub fn definition(state: &State, guest: &Guest, template: &GuestTemplate) -> VmDefinition {
    let Guest {
        id,
        meta:
            Meta {
                name: _,
                labels: _,
                revision: _,
                generation: _,
                created: _,
            },
        // The request has these, with the name and the labels.
        template: _,
        failover: _,
        tuning:
            GuestTuning {
                pinned: _,
                start_priority: _,
                wants_standby: _,
                limits:
                    ResourceLimits {
                        cpu_weight: _,
                        cpu_permille: _,
                        disk_bytes_per_second: _,
                        disk_iops: _,
                        network_bytes_per_second: _,
                    },
            },
        // The declarations of the settings have these.
        details: _,
        // It has these as labels.
        options: GuestOptions { ports: _, image: _ },
        preferences:
            GuestPreferences {
                stop_grace: _,
                no_backup: _,
                ssh_user: _,
            },
        controls:
            GuestControls {
                awaits_failover: _,
                parked: _,
                has_lost_groups: _,
                last_rollback: _,
                standby: _,
                disk_errors_at: _,
                rescue,
                is_protected,
                change,
                is_paused: _,
                is_rebooting: _,
                stop_grace: _,
            },
        // A copy is stopped, has no history, and gets the CPU features of its cluster, with a warning if they differ.
        intent: _,
        leased_from: _,
        ownership: _,
        observed: _,
        backups: _,
        baseline: _,
        boot_cpu: _,
    } = guest;
    // A backup never has a rescue system.
    let template = rescue.as_ref().map_or(template, |rescue| &rescue.original);
    VmDefinition {
        guest: request(state, guest, template),
        disks: template
            .volumes
            .iter()
            .map(|disk| disk_definition(state, disk))
            .collect(),
        id: Some(id.to_string()),
        delete_protection: *is_protected,
        security_groups: security_groups(state, guest),
        placement_rules: placement_rules(state, guest),
        had_pending_change: change.is_some(),
        standby: guest.wants_standby(),
        cpu_baseline: cpu_baseline(state, guest),
        settings: OtherSettings(GuestConfig::with(guest, template).added_values()),
    }
}

/// See [`VmDefinition::cpu_baseline`].
pub(super) fn cpu_baseline(state: &State, guest: &Guest) -> Option<CpuBaseline> {
    let found = &state.baseline(guest.baseline?)?.features;
    (guest.template.cpu == CpuChoice::Cluster).then(|| CpuBaseline {
        vendor: found.vendor.clone(),
        features: found.features.clone(),
    })
}

/// See [`VmDefinition::security_groups`].
pub(super) fn security_groups(state: &State, guest: &Guest) -> BTreeMap<String, Vec<String>> {
    let groups = state.security_groups_of(guest);
    groups
        .map(|group| {
            (
                project_name::local(&group.meta.name).into(),
                group.rules.iter().map(ToString::to_string).collect(),
            )
        })
        .collect()
}

/// See [`VmDefinition::placement_rules`].
pub(super) fn placement_rules(state: &State, guest: &Guest) -> Vec<String> {
    let labels = guest.labels();
    let rules = state.rules().filter(|rule| labels.matches(&rule.guests));
    rules.map(|rule| rule.meta.name.clone()).collect()
}

fn request(state: &State, guest: &Guest, template: &GuestTemplate) -> CreateGuest {
    let GuestTemplate {
        vcpus,
        memory_bytes,
        huge_pages,
        cpu,
        boot,
        firmware,
        volumes,
        networks,
        rng,
        node_selector,
        slots,
        queues,
        guest_agent,
        hardware,
    } = template;
    // The conversion has all but the headroom, which each start chooses.
    let HardwareOptions {
        hot_plug: _,
        max_vcpus: _,
        max_memory_bytes: _,
        balloon: _,
        min_memory_bytes: _,
        watchdog: _,
        uuid: _,
        headroom: _,
        generation_id: _,
        pc: _,
    } = hardware;
    let devices = template
        .devices()
        .ok()
        .filter(|_| !slots.is_implied())
        .unwrap_or_default();
    let slot = |id: &str| devices.disk_or_nic(id).map(|device| device.slot);
    let disks = volumes.iter().map(|disk| {
        let VolumeAttachment {
            id,
            volume,
            read_only,
        } = disk;
        NewDisk {
            volume: view::named_volume(state, *volume).name,
            id: Some(id.clone()),
            read_only: *read_only,
            cdrom: view::is_cdrom(disk),
            slot: slot(id),
            bus: Some(devices.connection(id).bus).filter(|bus| *bus != DiskBus::Virtio),
        }
    });
    let networks = networks.iter().map(|nic| {
        let NetworkAttachment {
            id,
            network,
            mac,
            filter,
        } = nic;
        let NicFilter {
            anti_spoofing,
            host_isolation,
        } = *filter;
        NewNetworkCard {
            network: view::named_network(state, *network).name,
            id: Some(id.clone()),
            mac: Some(view::mac(*mac)),
            address: None,
            anti_spoofing: Some(anti_spoofing),
            host_isolation: Some(host_isolation),
            slot: slot(id),
            interface_name: devices.connection(id).name.map(|name| name.to_string()),
        }
    });
    CreateGuest {
        name: guest.meta.name.clone(),
        labels: label_map(&guest.labels()),
        vcpus: *vcpus,
        memory_bytes: *memory_bytes,
        huge_pages: Some((*huge_pages).into()),
        cpu: (*cpu).into(),
        boot: boot.clone().into(),
        firmware: firmware.as_ref().map(ToString::to_string),
        disks: disks.collect(),
        networks: networks.collect(),
        queues: Some(if *queues == Queues::PerVcpu {
            0
        } else {
            queues.count(*vcpus)
        }),
        rng: *rng,
        guest_agent: *guest_agent,
        hardware: (*hardware).into(),
        node_selector: label_map(node_selector),
        failover: guest.failover.into(),
        // See `VmDefinition::standby`.
        standby: false,
        replicas: None,
        tuning: guest.tuning.into(),
        start: false,
        node: None,
        settings: OtherSettings::default(),
    }
}

fn disk_definition(state: &State, disk: &VolumeAttachment) -> DiskDefinition {
    let mut found = DiskDefinition {
        file: disk_file_name(&disk.id),
        pool: String::new(),
        replicas: 1,
        size_bytes: 0,
        data_bytes: 0,
        damage: None,
        original: None,
    };
    let Some(Volume {
        pool,
        size_bytes,
        replication,
        // A volume has no labels.
        meta,
        id,
        inherited_id,
        restored_from,
        // These describe the files, which a copy does not share.
        node: _,
        growth: _,
        attached: _,
        erasing: _,
        content: _,
        holder: _,
        backup: _,
        sharing: _,
    }) = state.volume(disk.volume)
    else {
        return found;
    };
    let (id, name) = match restored_from {
        Some(original) => (original.id, &original.name),
        None => (inherited_id.unwrap_or(*id), &meta.name),
    };
    found.original = state.has_level_4().then(|| Named {
        id: id.to_string(),
        name: name.clone(),
    });
    (found.pool, found.size_bytes) = (view::named_pool(state, *pool).name, *size_bytes);
    if let Some(Replication {
        wanted,
        damage,
        // These describe the replicas, and their moves.
        pool: _,
        version: _,
        replicas: _,
        removed: _,
        writer: _,
        successor: _,
        is_handover_open: _,
        last_term: _,
        last_replica: _,
        scrub: _,
        origin: _,
        generation: _,
        unconfirmed: _,
        copy_bytes: _,
        has_mismatch: _,
        rewind: _,
    }) = replication.as_deref()
    {
        found.replicas = *wanted;
        found.damage = damage.map(|damage| (damage.offset, damage.bytes));
    }
    found
}

/// Removes what only one VM can have: its MAC addresses, and with them its IP addresses, its UUID, its LAN address
/// and its published ports.
pub(super) fn remove_identity(request: &mut CreateGuest) {
    request.hardware.uuid = None;
    request
        .settings
        .0
        .0
        .retain(|name, _| !LAN_SETTINGS.contains(&name.as_str()));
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
    request.hardware.pc.machine.get_or_insert_default();
    request.hardware.watchdog.get_or_insert(false);
    placing::new_guest_with(state, &request, id, |_| Ok(VolumeId::from_bytes([0; 16])))
}
