//! A VM's optional hardware, and its pending change.

use godwit_proto::api::{Hardware, Pc, PendingChange, PendingNic, PendingStatus};
use godwit_proto::cluster::{ChangeStatus, Guest, GuestTemplate};
use godwit_proto::device::Queues;
use godwit_proto::settings::{GuestConfig, Kind, Setting, Values};
use godwit_system::size::bytes;
use serde_json::Value;

use super::is_cdrom;

/// The options, with the maxima that a running VM has got.
pub(super) fn hardware(template: &GuestTemplate) -> Hardware {
    let mut shown = Hardware {
        pc: Pc::default(),
        ..template.hardware.into()
    };
    if let Some(headroom) = template.hardware.headroom {
        shown.max_vcpus = Some(headroom.max_vcpus);
        shown.max_memory_bytes = Some(headroom.max_memory_bytes());
    }
    shown
}

pub(super) fn pending(guest: &Guest) -> Option<PendingChange> {
    let change = guest.controls.change.as_ref()?;
    let (now, wanted) = (&guest.template, &change.wanted);
    let (status, reason) = match &change.status {
        ChangeStatus::Applying => (
            PendingStatus::Applying,
            "the VM's node is applying it".into(),
        ),
        ChangeStatus::AwaitsGuest(text) if guest.controls.is_paused => (
            PendingStatus::AwaitsGuest,
            format!("it needs `godwit vm resume`, because the VM is paused; {text}"),
        ),
        ChangeStatus::AwaitsGuest(text) => (PendingStatus::AwaitsGuest, text.clone()),
        ChangeStatus::NeedsRestart => (PendingStatus::NeedsRestart, restart_reason(now, wanted)),
        ChangeStatus::Failed(text) => (PendingStatus::Failed, text.clone()),
    };
    let removed = removed(now, wanted);
    let removals = removed
        .iter()
        .map(|(kind, id)| format!("remove {kind} {id}"));
    let (mut phrases, mut settings) = (Vec::new(), Values::default());
    let differences = GuestConfig::with(guest, now).differences(GuestConfig::with(guest, wanted));
    // The boot order differs only by the removed disks.
    for (setting, old, new) in differences
        .into_iter()
        .filter(|(one, ..)| one.kind != Kind::Order)
    {
        phrases.push(phrase(setting, &old, &new));
        settings.insert(setting.name, new);
    }
    phrases.extend(filter_phrases(now, wanted));
    Some(PendingChange {
        status,
        reason,
        changes: phrases.into_iter().chain(removals).collect(),
        vcpus: wanted.vcpus,
        memory_bytes: wanted.memory_bytes,
        remove: removed.iter().map(|(_, id)| (*id).to_owned()).collect(),
        queues: changed(now.queues, wanted.queues).map(|queues| match queues {
            Queues::PerVcpu => 0,
            queues => queues.count(wanted.vcpus),
        }),
        guest_agent: changed(now.guest_agent, wanted.guest_agent),
        pc: Pc::between(guest.template.hardware.pc, wanted.hardware.pc),
        hardware: changed_options(guest, wanted),
        networks: changed_nics(now, wanted),
        settings,
    })
}

/// With firmware, it always has the machine type, so that a VM that is created from it does not get the default.
pub(super) fn pc(template: &GuestTemplate) -> Pc {
    let options = template.hardware.pc;
    Pc {
        machine: (template.firmware.is_some() || options.is_pc()).then_some(options.machine),
        ..options.into()
    }
}

fn changed<T: Copy + PartialEq>(now: T, wanted: T) -> Option<T> {
    (now != wanted).then_some(wanted)
}

fn changed_options(guest: &Guest, wanted: &GuestTemplate) -> Hardware {
    let (now, wanted) = (guest.template.hardware, wanted.hardware);
    Hardware {
        hot_plug: changed(now.hot_plug, wanted.hot_plug),
        max_vcpus: changed(now.max_vcpus, wanted.max_vcpus),
        max_memory_bytes: changed(now.max_memory_bytes, wanted.max_memory_bytes),
        balloon: changed(now.balloon, wanted.balloon),
        min_memory_bytes: changed(now.min_memory_bytes, wanted.min_memory_bytes),
        watchdog: changed(now.watchdog, wanted.watchdog),
        uuid: changed(now.uuid, wanted.uuid).map(|uuid| uuid.unwrap_or(guest.id).to_string()),
        pc: Pc::default(),
    }
}

fn changed_nics(now: &GuestTemplate, wanted: &GuestTemplate) -> Vec<PendingNic> {
    let nics = wanted.networks.iter().filter_map(|new| {
        let old = now.networks.iter().find(|old| old.id == new.id)?;
        changed(old.filter, new.filter).map(|filter| PendingNic {
            id: new.id.clone(),
            anti_spoofing: filter.anti_spoofing,
            host_isolation: filter.host_isolation,
        })
    });
    nics.collect()
}

fn restart_reason(now: &GuestTemplate, wanted: &GuestTemplate) -> String {
    let is_resized = (now.vcpus, now.memory_bytes) != (wanted.vcpus, wanted.memory_bytes);
    let limit = match now.hardware.headroom {
        None if is_resized || !removed(now, wanted).is_empty() => {
            "the VM was started without hot plug".into()
        }
        Some(room) if wanted.vcpus > room.max_vcpus => {
            format!(
                "the VM was started with a maximum of {} vCPUs",
                room.max_vcpus
            )
        }
        Some(room) if wanted.memory_bytes > room.max_memory_bytes() => {
            let most = bytes(room.max_memory_bytes());
            format!("the VM was started with a maximum of {most}")
        }
        Some(room) if wanted.memory_bytes < room.boot_memory_bytes => {
            let least = bytes(room.boot_memory_bytes);
            format!("the {least} that the VM was started with cannot be removed")
        }
        _ => return "it needs a restart".into(),
    };
    format!("it needs a restart, because {limit}")
}

/// The kinds and IDs of the devices that `wanted` lacks. It has none that `now` lacks.
fn removed<'a>(now: &'a GuestTemplate, wanted: &GuestTemplate) -> Vec<(&'static str, &'a str)> {
    let disks = now.volumes.iter().map(|disk| {
        let kind = if is_cdrom(disk) { "CD-ROM" } else { "disk" };
        (kind, &*disk.id)
    });
    let nics = now.networks.iter().map(|nic| ("NIC", &*nic.id));
    let is_removed = |(_, id): &(&str, &str)| !crate::edit::has_device(wanted, id);
    disks.chain(nics).filter(is_removed).collect()
}

fn phrase(setting: &Setting, old: &Value, new: &Value) -> String {
    // Names and abbreviations have more capitals, and keep them.
    let name = match setting.title[1..].contains(char::is_uppercase) {
        true => setting.title.replacen("Maximum", "maximum", 1),
        false => setting.title.to_lowercase(),
    };
    let (old, new) = (setting.kind.show(old), setting.kind.show(new));
    match setting.kind {
        Kind::Switch => format!("turn {new} {name}"),
        _ => format!("change {name} from {old} to {new}"),
    }
}

fn filter_phrases(now: &GuestTemplate, wanted: &GuestTemplate) -> Vec<String> {
    let mut phrases = Vec::new();
    for new in &wanted.networks {
        let Some(old) = now.networks.iter().find(|old| old.id == new.id) else {
            continue;
        };
        for (name, was_on, is_on) in [
            (
                "anti-spoofing",
                old.filter.anti_spoofing,
                new.filter.anti_spoofing,
            ),
            (
                "host isolation",
                old.filter.host_isolation,
                new.filter.host_isolation,
            ),
        ] {
            let position = if is_on { "on" } else { "off" };
            phrases
                .extend((was_on != is_on).then(|| format!("turn {position} {name} of {}", new.id)));
        }
    }
    phrases
}
