//! The disks and NICs of a Proxmox configuration.

use super::{Properties, Settings, family};
use crate::attachment::{Bus, Interface};
use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Disk, DiskFormat, Firmware, Location, Nic, SecureBoot, Vm};

pub(super) fn disk(
    vm: &mut Vm,
    id: &str,
    value: &str,
    settings: &Settings<'_>,
) -> Result<(), ImportError> {
    let properties = Properties::new(value, "file");
    let volume = volume(id, &properties)?;
    if volume.eq_ignore_ascii_case("none") {
        vm.minor(id, "empty cdrom drive");
        return Ok(());
    }
    if volume.eq_ignore_ascii_case("cdrom") {
        vm.major(id, "passthrough CD-ROM drive, not copied");
        return Ok(());
    }
    let mut disk = image(id, &properties)?;
    let media = properties.value("media").unwrap_or_default();
    disk.cdrom = media.eq_ignore_ascii_case("cdrom");
    disk.read_only = disk.cdrom || properties.is_on("ro");
    disk.bus = match family(id) {
        "virtio" => Bus::Virtio,
        "ide" => Bus::Ide,
        "sata" => Bus::Sata,
        _ if mentions(settings, "scsihw", "virtio") => Bus::VirtioScsi,
        _ => Bus::Scsi,
    };
    disk.position = vec![index(id)];
    for (key, value) in &properties.0 {
        let item = format!("{id}/{key}");
        match &**key {
            "snapshot" if properties.is_on(key) => {
                vm.major(&item, "the guest's writes become permanent");
            }
            "backup" | "replicate" if !properties.is_on(key) => {
                vm.minor(&item, "backups and replicas include all disks of a VM");
            }
            "serial" | "wwn" | "model" | "vendor" | "product" => {
                vm.minor(&item, "the disk's name in /dev/disk/by-id changes");
            }
            "mbps" if !disk.cdrom => vm.limit(&item, "disk-limit", value, 1 << 20),
            "bps" if !disk.cdrom => vm.limit(&item, "disk-limit", value, 1),
            "iops" if !disk.cdrom => vm.limit(&item, "disk-iops", value, 1),
            key if ["mbps", "iops", "bps"]
                .iter()
                .any(|unit| key.starts_with(unit)) =>
            {
                vm.minor(&item, Vm::OTHER_IO_LIMIT);
            }
            // Read above, or how the source host accessed the disk.
            "file" | "volume" | "format" | "media" | "ro" | "size" | "snapshot" | "cache"
            | "aio" | "iothread" | "discard" | "ssd" | "backup" | "replicate" | "shared"
            | "detect_zeroes" | "queues" | "werror" | "rerror" => {}
            _ => vm.unknown(&item),
        }
    }
    vm.disks.push(disk);
    Ok(())
}

pub(super) fn variables(vm: &mut Vm, key: &str, value: &str) -> Result<(), ImportError> {
    if vm.firmware == Firmware::Bios {
        vm.minor(key, "not copied, because the VM boots with BIOS");
        return Ok(());
    }
    let properties = Properties::new(value, "file");
    vm.secure_boot = match properties.is_on("pre-enrolled-keys") {
        true => SecureBoot::Enrolled,
        false => SecureBoot::Supported,
    };
    vm.variables = Some(Disk {
        id: Vm::VARIABLES.into(),
        ..image(key, &properties)?
    });
    Ok(())
}

pub(super) fn tpm(vm: &mut Vm, key: &str, value: &str) -> Result<(), ImportError> {
    let properties = Properties::new(value, "file");
    // The default is v1.2.
    vm.tpm = properties
        .value("version")
        .is_some_and(|version| version.eq_ignore_ascii_case("v2.0"));
    if vm.tpm {
        vm.tpm_state = Some(Disk {
            id: Vm::TPM_STATE.into(),
            ..image(key, &properties)?
        });
    } else {
        vm.lose_tpm(key);
    }
    Ok(())
}

pub(super) fn nic(
    vm: &mut Vm,
    id: &str,
    value: &str,
    settings: &Settings<'_>,
) -> Result<(), ImportError> {
    const MODELS: [&str; 7] = ["virtio", "e1000", "vmxnet", "rtl", "ne2k", "pcnet", "i825"];
    let properties = Properties::new(value, "model");
    // Without a bridge, Proxmox uses QEMU's user-mode network.
    let mut network = properties.value("bridge").unwrap_or("user").to_owned();
    let mut mac = None;
    for (key, value) in &properties.0 {
        let item = format!("{id}/{key}");
        match &**key {
            "model" => vm.change_nic_model(id, &value.to_ascii_lowercase()),
            "macaddr" => mac = Some(text::mac(value)?),
            model if MODELS.iter().any(|known| model.starts_with(known)) => {
                vm.change_nic_model(id, model);
                mac = Some(text::mac(value)?);
            }
            "tag" => {
                network = format!("{network}.{value}");
                vm.minor(
                    &item,
                    "no VLAN tagging; map the NIC to a network on that VLAN",
                );
            }
            "link_down" if is_on(value) => {
                vm.major(&item, "the disconnected NIC becomes connected");
            }
            "firewall" if is_on(value) => vm.minor(&item, "the host's firewall rules for the NIC"),
            "rate" => vm.limit(&item, "net-limit", value, 1 << 20),
            "mtu" => vm.minor(&item, "the NIC gets the MTU of its network"),
            "trunks" => vm.minor(&item, "no VLAN filtering"),
            "queues" => vm.minor(
                &item,
                "the NIC gets a queue for each vCPU; see `godwit vm set --queues`",
            ),
            "bridge" | "link_down" | "firewall" => {}
            _ => vm.unknown(&item),
        }
    }
    let interface = interface(index(id), settings);
    let id = id.to_owned();
    vm.nics.push(Nic {
        id,
        network,
        mac,
        interface,
    });
    Ok(())
}

/// Proxmox puts `net0` to `net5` in slots 18 to 23 of one bus, and the others on a bridge, from slot 1. Behind a bridge,
/// some versions of systemd use the slot number, and others the address.
fn interface(index: u32, settings: &Settings<'_>) -> Interface {
    let (bridge, slot) = if index < 6 {
        (0, 18 + index)
    } else {
        (1, index - 5)
    };
    if mentions(settings, "machine", "q35") {
        // Both are bridges there, after four root ports and a DMI bridge.
        Interface::Likely(format!("enp{}s{slot}", 6 + bridge))
    } else if bridge > 0 {
        // The bridge of the SCSI controllers comes first.
        let bus = 1 + u32::from(mentions(settings, "scsihw", "single"));
        Interface::Likely(format!("enp{bus}s{slot}"))
    } else if settings.get("acpi").is_none_or(|value| is_on(value)) {
        Interface::Exact(format!("ens{slot}"))
    } else {
        Interface::Exact(format!("enp0s{slot}"))
    }
}

fn index(key: &str) -> u32 {
    key[family(key).len()..].parse().unwrap_or(0)
}

fn mentions(settings: &Settings<'_>, key: &str, word: &str) -> bool {
    settings
        .get(key)
        .is_some_and(|value| value.to_ascii_lowercase().contains(word))
}

fn volume<'a>(id: &str, properties: &Properties<'a>) -> Result<&'a str, ImportError> {
    let volume = properties.value("file").or(properties.value("volume"));
    volume.ok_or_else(|| ImportError::Invalid(format!("{id} has no volume")))
}

fn image(id: &str, properties: &Properties<'_>) -> Result<Disk, ImportError> {
    let volume = volume(id, properties)?;
    let location = match volume.split_once(':') {
        Some((storage, name)) if !storage.contains('/') => Location::Volume {
            storage: storage.into(),
            name: name.into(),
        },
        _ => Location::Path(volume.into()),
    };
    // Proxmox takes the format from the name, never from the content. Volumes on block storage have no extension.
    let extension = volume.rsplit_once('.').map(|(_, extension)| extension);
    let format = match properties.value("format") {
        Some(format) => DiskFormat::declared(id, format)?,
        None => extension
            .and_then(|extension| extension.parse().ok())
            .unwrap_or(DiskFormat::Raw),
    };
    Ok(Disk::new(id, location, Some(format)))
}
