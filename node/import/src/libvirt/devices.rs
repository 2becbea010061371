//! The `devices` element of a libvirt domain.

use super::topology::{Topology, target_index};
use super::tuning;
use crate::error::ImportError;
use crate::text;
use crate::vm::{Disk, DiskFormat, Location, Nic, Vm};
use crate::xml::Element;

pub(super) fn parse(
    vm: &mut Vm,
    devices: Element<'_>,
    domain: Element<'_>,
) -> Result<(), ImportError> {
    let mut topology = Topology::new(domain, devices);
    let boot = domain.all("os").flat_map(|os| os.all("boot"));
    let boot: Vec<_> = boot.map(|boot| boot.keyword("dev")).collect();
    let (mut disks, mut buses) = (Vec::new(), Vec::new());
    for device in devices.children() {
        let (label, kind) = (device.label(), device.keyword("type"));
        match &*device.name() {
            "disk" => {
                if let Some(mut disk) = disk(vm, device)? {
                    (disk.bus, disk.position) = topology.disk(device, &disk.id);
                    // libvirt sorts disks by target, within buses that stay in the order of their first disks.
                    if !buses.contains(&disk.bus) {
                        buses.push(disk.bus);
                    }
                    let bus = buses.iter().position(|bus| *bus == disk.bus);
                    let rank = boot_rank(device, &disk, &boot)?;
                    disks.push(((rank, bus, target_index(&disk.id)), disk));
                }
            }
            "interface" => interface(vm, device, &mut topology)?,
            "hostdev" => {
                let source = device.child("source").unwrap_or(device).summary();
                vm.major(label, &format!("{kind} passthrough device: {source}"));
            }
            "filesystem" => {
                let source = device.child("source").unwrap_or(device).summary();
                vm.major(label, &format!("shared host directory: {source}"));
            }
            "tpm" => tpm(vm, device, domain)?,
            "channel" => match device.child_attribute("target", "name") {
                Some("org.qemu.guest_agent.0") => vm.guest_agent = true,
                name => vm.minor(label, name.unwrap_or(&kind)),
            },
            "watchdog" => {
                // libvirt adds the chipset's watchdog to every q35 domain, whether or not the guest uses it.
                let is_implied = device.keyword("model") == "itco";
                vm.watchdog |= !is_implied;
                let action = device.keyword("action");
                if is_implied {
                    vm.minor(label, "the chipset's iTCO watchdog");
                } else if !["", "reset"].contains(&&*action) {
                    vm.minor(label, &format!("the action {action}"));
                }
            }
            "serial" | "console" | "parallel" | "input" | "smartcard" | "redirdev"
                if ["dev", "passthrough", "evdev"].contains(&&*kind)
                    || device.keyword("mode") == "host" =>
            {
                vm.major(label, &format!("passthrough device: {}", device.summary()));
            }
            "serial" | "console" => {
                let port = device.child_attribute("target", "port").unwrap_or("0");
                if kind != "pty" || port != "0" {
                    vm.minor(label, "the VM has one serial port; use `godwit vm console`");
                }
            }
            "graphics" | "video" => vm.change_display(label),
            "sound" | "audio" if kind != "none" => vm.minor(label, "no sound device"),
            "redirdev" | "redirfilter" | "hub" => vm.minor(label, "no USB"),
            "parallel" | "smartcard" | "iommu" | "vsock" | "lease" | "crypto" | "pstore" => {
                vm.minor(label, "no such device");
            }
            "memballoon" if device.keyword("model") == "none" => vm.set(label, "balloon", "off"),
            // Godwit provides its own buses, input devices, entropy source, balloon and panic device.
            "emulator" | "controller" | "input" | "rng" | "memballoon" | "panic" | "sound"
            | "audio" => {}
            _ => vm.major(label, &format!("unsupported device: {}", device.summary())),
        }
    }
    disks.sort_by_key(|(rank, _)| *rank);
    vm.disks.extend(disks.into_iter().map(|(_, disk)| disk));
    Ok(())
}

fn tpm(vm: &mut Vm, device: Element<'_>, domain: Element<'_>) -> Result<(), ImportError> {
    const FILE: &str = "tpm2-00.permall";
    let backend = device.child("backend").filter(|backend| {
        backend.keyword("type") == "emulator" && backend.keyword("version") != "1.2"
    });
    let Some(backend) = backend else {
        vm.lose_tpm(device.label());
        return Ok(());
    };
    let path = match (
        backend.child_attribute("source", "path"),
        domain.child_text("uuid"),
    ) {
        (Some(path), _) if backend.child_attribute("source", "type") == Some("file") => path.into(),
        (Some(directory), _) => format!("{directory}/{FILE}"),
        (None, Some(uuid)) => format!("/var/lib/libvirt/swtpm/{}/tpm2/{FILE}", text::uuid(&uuid)?),
        (None, None) => FILE.into(),
    };
    vm.tpm = true;
    vm.tpm_state = Some(Disk::new(
        Vm::TPM_STATE,
        Location::Path(path),
        Some(DiskFormat::Raw),
    ));
    Ok(())
}

/// The storage that the `source` child of `element` names.
pub(super) fn location(element: Element<'_>) -> Option<Location> {
    let source = element.child("source")?;
    if let Some(path) = source.attribute("file").or(source.attribute("dev")) {
        return Some(Location::Path(path.into()));
    }
    if let (Some(pool), Some(volume)) = (source.attribute("pool"), source.attribute("volume")) {
        return Some(Location::Volume {
            storage: pool.into(),
            name: volume.into(),
        });
    }
    let is_empty = ["", "file", "block"].contains(&&*element.keyword("type"));
    (!is_empty).then(|| Location::Remote(source.summary()))
}

/// The nested `backingStore` elements of a disk. An empty one ends the chain, whatever the image's header says.
fn backing_chain(device: Element<'_>) -> Option<Vec<Location>> {
    let first = device.child("backingStore")?;
    let stores = std::iter::successors(Some(first), |store| store.child("backingStore"));
    Some(stores.map_while(location).collect())
}

/// Sorts by the disk's own `boot` element, then by the kinds in `os`, and puts other CD-ROMs last.
fn boot_rank(
    device: Element<'_>,
    disk: &Disk,
    kinds: &[String],
) -> Result<(u32, usize, bool), ImportError> {
    let order = device.child_attribute("boot", "order");
    let order = order.map_or(Ok(u32::MAX), |order| text::number("boot order", order))?;
    let kind = if disk.cdrom { "cdrom" } else { "hd" };
    let position = kinds.iter().position(|found| found == kind);
    Ok((order, position.unwrap_or(usize::MAX), disk.cdrom))
}

fn disk(vm: &mut Vm, device: Element<'_>) -> Result<Option<Disk>, ImportError> {
    let Some(id) = device.child_attribute("target", "dev") else {
        return Err(ImportError::Invalid("a disk has no target device".into()));
    };
    let kind = device.keyword("device");
    let is_removable = kind == "cdrom" || kind == "floppy";
    let Some(location) = location(device) else {
        if !is_removable {
            return Err(ImportError::Invalid(format!("disk {id:?} has no source")));
        }
        vm.minor(id, &format!("empty {kind} drive"));
        return Ok(None);
    };
    let has = |name| device.descendants(name).next().is_some();
    let obstacle = match (&*kind, &*device.keyword("type")) {
        ("floppy", _) => Some("floppy disk"),
        ("lun", _) => Some("SCSI passthrough device"),
        ("cdrom", "block") => Some("passthrough CD-ROM drive"),
        (_, "dir") => Some("host directory as a disk"),
        _ if has("encryption") => Some("disk that the host encrypts"),
        _ if has("slices") => Some("disk in a slice of a file"),
        _ => None,
    };
    if let Some(obstacle) = obstacle {
        let source = device.child("source").unwrap_or(device).summary();
        vm.major(id, &format!("{obstacle}, not copied: {source}"));
        return Ok(None);
    }
    // libvirt never probes a format, because the guest controls the content of a raw disk.
    let format = device.child_attribute("driver", "type").unwrap_or("raw");
    let mut disk = Disk::new(id, location, Some(DiskFormat::declared(id, format)?));
    disk.backing = backing_chain(device);
    disk.cdrom = kind == "cdrom";
    disk.read_only = disk.cdrom || device.child("readonly").is_some();
    if device.all("source").count() > 1 {
        vm.repeated(&format!("{id}/source"));
    }
    for child in device.children() {
        let item = format!("{id}/{}", child.label());
        match &*child.name() {
            "shareable" if !disk.read_only => {
                vm.major(&item, "the VM gets a private copy of the shared disk");
            }
            "transient" => vm.major(&item, "the guest's writes become permanent"),
            "serial" | "wwn" | "vendor" | "product" => {
                vm.minor(&item, "the disk's name in /dev/disk/by-id changes");
            }
            "blockio" if !["", "512"].contains(&&*child.keyword("logical_block_size")) => {
                vm.major(&item, "the disk gets 512-byte sectors");
            }
            "blockio" | "geometry" => vm.minor(&item, "the disk gets the default geometry"),
            "iotune" if disk.cdrom => vm.minor(&item, "I/O limits of a CD-ROM"),
            "iotune" => tuning::disk(vm, &item, child),
            "driver" | "source" | "target" | "boot" | "readonly" | "shareable" | "address"
            | "alias" | "backingstore" | "auth" => {}
            _ => vm.unknown(&item),
        }
    }
    Ok(Some(disk))
}

fn interface(
    vm: &mut Vm,
    device: Element<'_>,
    topology: &mut Topology<'_>,
) -> Result<(), ImportError> {
    let interface = topology.interface(device);
    let kind = device.keyword("type");
    let source = device.child("source");
    if kind == "hostdev" || kind == "vdpa" {
        let source = source.unwrap_or(device).summary();
        vm.major("interface", &format!("passthrough NIC: {source}"));
        return Ok(());
    }
    let id = format!("net{}", vm.nics.len());
    let mut names = ["network", "bridge", "dev"].into_iter();
    let network = names.find_map(|name| source?.attribute(name));
    let mut network = network.unwrap_or(&kind).to_owned();
    let mut mac = None;
    if let Some(group) = source.and_then(|source| source.attribute("portgroup")) {
        let detail = format!(
            "the port group {group:?}, which may select a VLAN; choose its network with --net {id}=NETWORK"
        );
        vm.minor(&format!("{id}/portgroup"), &detail);
    }
    if text::is_on(&device.keyword("trustGuestRxFilters")) {
        vm.minor(
            &format!("{id}/trustGuestRxFilters"),
            "anti-spoofing is on; see `godwit vm set --nic`",
        );
    }
    if device.child("model").is_none() {
        vm.change_nic_model(&id, "rtl8139");
    }
    for child in device.children() {
        let item = format!("{id}/{}", child.label());
        match &*child.name() {
            "mac" => mac = child.attribute("address").map(text::mac).transpose()?,
            "model" => vm.change_nic_model(&id, &child.keyword("type")),
            "vlan" => {
                for tag in child.all("tag").filter_map(|tag| tag.attribute("id")) {
                    network = format!("{network}.{tag}");
                }
                vm.minor(
                    &item,
                    "no VLAN tagging; map the NIC to a network on that VLAN",
                );
            }
            "link" if child.keyword("state") == "down" => {
                vm.major(&item, "the disconnected NIC becomes connected");
            }
            "filterref" => vm.minor(&item, "the host's firewall rules for the NIC"),
            "bandwidth" => tuning::nic(vm, &item, child),
            "boot" => vm.minor(&item, "network boot"),
            "mtu" => vm.minor(&item, "the NIC gets the MTU of its network"),
            "source" | "target" | "address" | "acpi" | "alias" | "driver" | "link" => {}
            _ => vm.unknown(&item),
        }
    }
    vm.nics.push(Nic {
        id,
        network,
        mac,
        interface,
    });
    Ok(())
}
