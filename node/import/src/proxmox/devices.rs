//! The disks and NICs of a Proxmox configuration.

use super::Properties;
use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Disk, DiskFormat, Firmware, Location, Nic, Vm};

pub(super) fn disk(vm: &mut Vm, id: &str, bus: &str, value: &str) -> Result<(), ImportError> {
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
    if !disk.cdrom {
        vm.change_disk_bus(id, bus);
    }
    for (key, _) in &properties.0 {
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
            key if ["mbps", "iops", "bps"]
                .iter()
                .any(|unit| key.starts_with(unit)) =>
            {
                vm.minor(&item, "I/O limits; see `godwit vm set --help`");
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
    if properties.is_on("pre-enrolled-keys") {
        vm.lose_secure_boot();
    }
    vm.variables = Some(Disk {
        id: Vm::VARIABLES.into(),
        ..image(key, &properties)?
    });
    Ok(())
}

pub(super) fn nic(vm: &mut Vm, id: &str, value: &str) -> Result<(), ImportError> {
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
            "rate" => vm.minor(&item, "rate limits; see `godwit vm set --help`"),
            "bridge" | "queues" | "link_down" | "firewall" => {}
            _ => vm.unknown(&item),
        }
    }
    let id = id.to_owned();
    vm.nics.push(Nic { id, network, mac });
    Ok(())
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
