//! Guests.

use std::cell::RefCell;

use godwit_control_plane::plan::Protection;
use godwit_control_plane::state::State;
use godwit_network::Range;
use godwit_proto::api;
use godwit_proto::api::label_map;
use godwit_proto::cluster::{
    Forced, Guest, ObservedState, Owner, RunIntent, VolumeAttachment, Window,
};
use godwit_proto::device::DiskBus;
use godwit_proto::device::Queues;

use super::hardware::{hardware, pending};
use super::placed::Placements;
use super::{named_network, named_node, named_volume};

pub(in super::super) fn guest(state: &State, guest: &Guest) -> api::Guest {
    guests(state)(guest)
}

/// Shows any number of guests, for which it looks at the migrations only once.
pub(in super::super) fn guests(state: &State) -> impl Fn(&Guest) -> api::Guest {
    let placements = Placements::of(state);
    let stalls = state.stalls();
    let losses = RefCell::new(Protection::new(state));
    move |guest| {
        let placed = placements.placed(guest);
        let stall = match guest.observed.state {
            ObservedState::Paused => stalls(guest).as_ref().map(Into::into),
            _ => None,
        };
        let protection = crate::node_loss::protection(&mut losses.borrow_mut(), guest);
        view(state, guest, placed, stall, protection)
    }
}

fn view(
    state: &State,
    guest: &Guest,
    placed: Option<api::Placed>,
    stall: Option<api::Stall>,
    protection: Option<api::Protection>,
) -> api::Guest {
    let template = &guest.template;
    let (node, epoch, moving) = match guest.ownership.owner {
        Owner::Nobody => (None, None, None),
        Owner::Node { node, epoch } => (Some(node), Some(epoch), None),
        Owner::Moving(handoff) => {
            let moving = api::Moving {
                migration: handoff.migration.to_string(),
                target: named_node(state, handoff.target),
                successor: handoff.successor.get(),
                window_open: handoff.window == Window::Open,
            };
            (Some(handoff.source), Some(handoff.epoch), Some(moving))
        }
    };
    // A VM with too many devices cannot start, and has no slots.
    let devices = template.devices().unwrap_or_default();
    let slot = |id: &str| devices.disk_or_nic(id).map(|device| device.slot);
    let disks = template.volumes.iter().map(|disk| api::Disk {
        id: disk.id.clone(),
        volume: named_volume(state, disk.volume),
        replication: state
            .volume(disk.volume)
            .and_then(|volume| super::replication(state, volume)),
        read_only: disk.read_only,
        cdrom: is_cdrom(disk),
        slot: slot(&disk.id),
        bus: Some(devices.connection(&disk.id).bus).filter(|bus| *bus != DiskBus::Virtio),
    });
    let networks = template.networks.iter().map(|card| api::NetworkCard {
        id: card.id.clone(),
        network: named_network(state, card.network),
        mac: mac(card.mac),
        anti_spoofing: card.filter.anti_spoofing,
        host_isolation: card.filter.host_isolation,
        address: state
            .network(card.network)
            .filter(|network| network.bridge == godwit_network::BRIDGE)
            .and_then(|network| godwit_network::address(Range::of_network(network), card.mac))
            .map(|address| address.to_string()),
        slot: slot(&card.id),
        interface_name: devices
            .connection(&card.id)
            .name
            .map(|name| name.to_string()),
    });
    api::Guest {
        id: guest.id.to_string(),
        name: guest.meta.name.clone(),
        labels: label_map(&guest.labels()),
        revision: guest.meta.revision.get(),
        generation: guest.meta.generation.get(),
        created: guest.meta.created.into(),
        intent: guest.intent.into(),
        state: (&guest.observed.state).into(),
        unconfirmed_since: None,
        failure: match &guest.observed.state {
            ObservedState::Failed(error) => Some(error.into()),
            _ => None,
        },
        stall,
        failed_on: guest
            .observed
            .failed_on
            .iter()
            .map(|node| named_node(state, *node))
            .collect(),
        observed: guest.observed.at.into(),
        node: node.map(|node| named_node(state, node)),
        epoch: epoch.map(godwit_proto::id::Epoch::get),
        placed,
        moving,
        memory_from: state
            .follows(guest.id)
            // A VM that has restarted since needs nothing from there.
            .filter(|migration| Some(migration.successor) == epoch)
            .map(|migration| named_node(state, migration.source)),
        processor: node
            .and_then(|node| state.node(node))
            .map(|node| node.cpu.processor.into()),
        usage: None,
        protection,
        failover: guest.failover.into(),
        standby: super::standby::standby(state, guest),
        vcpus: template.vcpus,
        memory_bytes: template.memory_bytes,
        huge_pages: template.huge_pages.into(),
        cpu: template.cpu.into(),
        boot: template.boot.clone().into(),
        firmware: template.firmware.as_ref().map(ToString::to_string),
        disks: disks.collect(),
        networks: networks.collect(),
        security_groups: state
            .security_groups_of(guest)
            .map(|group| group.meta.name.clone())
            .collect(),
        queues: Some(template.queue_count()).filter(|count| *count > 1),
        // Absent for an ordinary VM, because a released `godwit apply` rejects an export with an unknown field.
        queues_auto: Some(template.queues == Queues::PerVcpu).filter(|is_auto| {
            *is_auto != (template.queue_count() == Queues::PerVcpu.count(template.vcpus))
        }),
        rng: template.rng,
        guest_agent: template.guest_agent,
        pc: super::hardware::pc(template),
        hardware: hardware(template),
        pending: pending(guest),
        delete_protection: guest.controls.is_protected,
        pause_requested: guest.controls.is_paused,
        rebooting: guest.controls.is_rebooting,
        network_warnings: godwit_control_plane::health::network_warnings(state, guest),
        rescue: guest.controls.rescue.is_some(),
        stop: stop(guest).filter(|_| state.has_level_4()),
        backup: guest.backups.as_ref().map(|backups| api::BackupStatus {
            last_success: backups.last_success.map(Into::into),
            last_error: backups.last_error.clone(),
            targets: crate::schedule::target_statuses(state, guest),
        }),
        node_selector: label_map(&template.node_selector),
        tuning: guest.tuning.into(),
        settings: api::OtherSettings::default(),
    }
}

fn stop(guest: &Guest) -> Option<api::GuestStop> {
    let is_stopping = guest.intent == RunIntent::Stopped && guest.ownership.owner != Owner::Nobody;
    let expired = guest.observed.forced.and_then(Forced::after);
    (is_stopping || expired.is_some()).then(|| api::GuestStop {
        requested_grace_seconds: guest.controls.stop_grace.map(|grace| grace.as_secs()),
        forced_after_seconds: expired.map(|grace| grace.as_secs()),
    })
}

/// Whether a disk can be ejected.
pub(in super::super) fn is_cdrom(disk: &VolumeAttachment) -> bool {
    disk.read_only && api::Disk::is_cdrom(&disk.id)
}

pub(in super::super) fn mac(bytes: [u8; 6]) -> String {
    bytes.map(|byte| format!("{byte:02x}")).join(":")
}
