//! The `VirtualHardwareSection` of an OVF.

use super::items::{self, Item};
use super::{storage, unit_bytes};
use crate::attachment::Interface;
use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Firmware, Nic, SecureBoot, Vm};
use crate::xml::Element;

// Values of `ResourceType` in CIM_ResourceAllocationSettingData.
const PROCESSOR: u16 = 3;
const MEMORY: u16 = 4;
pub(super) const IDE_CONTROLLER: u16 = 5;
const SCSI_CONTROLLER: u16 = 6;
pub(super) const ETHERNET: u16 = 10;
const FLOPPY: u16 = 14;
const CD_DRIVE: u16 = 15;
const DVD_DRIVE: u16 = 16;
const DISK_DRIVE: u16 = 17;
const OTHER_STORAGE: u16 = 20;
const SERIAL_PORT: u16 = 21;
const PARALLEL_PORT: u16 = 22;
const USB_CONTROLLER: u16 = 23;
const GRAPHICS: u16 = 24;
const LOGICAL_DISK: u16 = 31;
/// VirtualBox's number for a sound card.
const SOUND: u16 = 35;

pub(super) fn parse(
    vm: &mut Vm,
    envelope: Element<'_>,
    system: Element<'_>,
    section: Element<'_>,
) -> Result<(), ImportError> {
    let items = Item::all(envelope, section)?;
    // VMware names the items to boot from.
    let sections = system.all("BootOrderSection");
    let order: Vec<_> = sections
        .filter_map(|section| section.attribute("instanceId"))
        .collect();
    let mut ranks = Vec::new();
    for found in &items {
        item(vm, envelope, found, &items)?;
        let rank = order.iter().position(|id| Some(*id) == found.id.as_deref());
        ranks.resize(vm.disks.len(), rank.unwrap_or(usize::MAX));
    }
    let mut disks: Vec<_> = ranks.into_iter().zip(vm.disks.drain(..)).collect();
    // Nothing says which kind of controller the firmware tries first, but exporters list the system disk's first.
    let buses: Vec<_> = disks
        .iter()
        .filter(|(_, disk)| !disk.cdrom)
        .map(|(_, disk)| disk.bus)
        .collect();
    disks.sort_by_cached_key(|(rank, disk)| {
        let bus = buses.iter().position(|bus| *bus == disk.bus);
        (*rank, disk.cdrom, bus, disk.position.clone())
    });
    vm.disks.extend(disks.into_iter().map(|(_, disk)| disk));
    for (nic, interface) in vm.nics.iter_mut().zip(items::interfaces(section, &items)) {
        nic.interface = interface;
    }
    for element in section
        .children()
        .filter(|element| !items::is_item(*element))
    {
        match &*element.name() {
            "config" | "extraconfig" => vmware_setting(vm, element)?,
            "info" | "system" => {}
            _ => vm.unknown(element.label()),
        }
    }
    Ok(())
}

fn item(
    vm: &mut Vm,
    envelope: Element<'_>,
    item: &Item<'_>,
    items: &[Item<'_>],
) -> Result<(), ImportError> {
    let field = |name| item.field(name).unwrap_or_default();
    let subtype = item.subtype();
    let name = item.field("ElementName").or(item.field("Caption"));
    let name = name.unwrap_or_else(|| format!("item {}", field("InstanceID")));
    for share in ["Limit", "Reservation", "Weight"] {
        if field(share).parse::<u64>().is_ok_and(|amount| amount > 0) {
            vm.minor(
                &format!("{name}/{share}"),
                "resource allocation; see `godwit vm set --help`",
            );
        }
    }
    match text::number("ResourceType", &field("ResourceType"))? {
        PROCESSOR => vm.vcpus = text::number("number of vCPUs", &field("VirtualQuantity"))?,
        MEMORY => {
            let unit = item.field("AllocationUnits");
            let unit = unit_bytes(unit.as_deref().unwrap_or("MB"))?;
            vm.set_memory(
                text::number("memory size", &field("VirtualQuantity"))?,
                unit,
            )?;
        }
        ETHERNET => {
            let id = format!("net{}", vm.nics.len());
            vm.change_nic_model(
                &id,
                if subtype.is_empty() {
                    "emulated"
                } else {
                    &subtype
                },
            );
            if item
                .field("AutomaticAllocation")
                .is_some_and(|on| !is_on(&on))
            {
                vm.major(&id, "the disconnected NIC becomes connected");
            }
            if subtype.contains("sriov") {
                vm.major(&id, "the SR-IOV passthrough NIC becomes virtio-net");
            }
            let mac = item.field("Address");
            vm.nics.push(Nic {
                network: item.field("Connection").unwrap_or_else(|| id.clone()),
                mac: mac.as_deref().map(text::mac).transpose()?,
                id,
                interface: Interface::Unknown,
            });
        }
        kind @ (CD_DRIVE | DVD_DRIVE | DISK_DRIVE | LOGICAL_DISK) => {
            let cdrom = kind == CD_DRIVE || kind == DVD_DRIVE;
            match item.field("HostResource") {
                Some(resource)
                    if cdrom
                        && !["/file/", "/disk/"]
                            .iter()
                            .any(|kind| resource.to_ascii_lowercase().contains(kind)) =>
                {
                    vm.minor(&name, &format!("the host's CD-ROM drive: {resource}"));
                }
                Some(resource) => {
                    let mut disk = storage::disk(envelope, &resource)?;
                    (disk.cdrom, disk.read_only) = (cdrom, cdrom);
                    (disk.bus, disk.position) = item.attachment(items);
                    // Each drive that refers to a disk gets its own instance of it.
                    if vm.disks.iter().any(|other| other.id == disk.id) {
                        disk.id = format!("{}-{}", disk.id, vm.disks.len());
                    }
                    vm.disks.push(disk);
                }
                None if cdrom => vm.minor(&name, "empty cdrom drive"),
                None => vm.major(&name, "the OVF has no file for this disk"),
            }
        }
        FLOPPY if item.field("HostResource").is_some() => {
            vm.major(&name, "floppy disk, not copied");
        }
        FLOPPY => vm.minor(&name, "empty floppy drive"),
        USB_CONTROLLER => vm.minor(&name, "no USB"),
        GRAPHICS => vm.change_display(&name),
        SERIAL_PORT => vm.minor(&name, "the VM has one serial port; use `godwit vm console`"),
        PARALLEL_PORT => vm.minor(&name, "no such device"),
        SOUND => vm.minor(&name, "no sound device"),
        IDE_CONTROLLER | SCSI_CONTROLLER | OTHER_STORAGE => {}
        _ if subtype.contains("tpm") => vm.tpm = true,
        _ if subtype.contains("passthrough") => {
            vm.major(&name, &format!("passthrough device: {subtype}"));
        }
        _ if item.is_optional() || subtype.contains("vmci") || subtype.contains("soundcard") => {
            vm.minor(&name, "no such device");
        }
        kind => vm.major(
            &name,
            &format!("unsupported device of type {kind} {subtype}"),
        ),
    }
    Ok(())
}

fn vmware_setting(vm: &mut Vm, setting: Element<'_>) -> Result<(), ImportError> {
    let (key, value) = (setting.keyword("key"), setting.keyword("value"));
    match &*key {
        "firmware" if value == "efi" => vm.firmware = Firmware::Uefi,
        "firmware" => {}
        "uuid" | "uuid.bios" => vm.uuid = Some(text::uuid(&value)?),
        "bootoptions.efisecurebootenabled" | "uefi.secureboot.enabled" if is_on(&value) => {
            vm.secure_boot = SecureBoot::Enrolled;
        }
        _ if key.starts_with("pcipassthru") && key.ends_with(".present") && is_on(&value) => {
            vm.major(&key, "passthrough device");
        }
        _ if key.ends_with(".pcislotnumber") => {}
        // Exports list every switch that is off.
        _ if value == "false" => {}
        _ => vm.minor(
            setting.attribute("key").unwrap_or_default(),
            "VMware setting",
        ),
    }
    Ok(())
}
