//! The `VirtualHardwareSection` of an OVF.

use super::{storage, unit_bytes};
use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Firmware, Nic, Vm};
use crate::xml::Element;

// Values of `ResourceType` in CIM_ResourceAllocationSettingData.
const PROCESSOR: u16 = 3;
const MEMORY: u16 = 4;
const IDE_CONTROLLER: u16 = 5;
const SCSI_CONTROLLER: u16 = 6;
const ETHERNET: u16 = 10;
const FLOPPY: u16 = 14;
const CD_DRIVE: u16 = 15;
const DVD_DRIVE: u16 = 16;
const DISK_DRIVE: u16 = 17;
const OTHER_STORAGE: u16 = 20;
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
    let configuration = default_configuration(envelope);
    for element in section.children() {
        match &*element.name() {
            "item" | "storageitem" | "ethernetportitem" => {
                if applies(element, configuration) {
                    item(vm, envelope, element)?;
                }
            }
            "config" | "extraconfig" => vmware_setting(vm, element)?,
            "info" | "system" => {}
            _ => vm.unknown(element.label()),
        }
    }
    // VMware names the items to boot from.
    let sections = system.all("BootOrderSection");
    let instances = sections.filter_map(|section| section.attribute("instanceId"));
    let order: Vec<_> = instances
        .take(vm.disks.len())
        .filter_map(|instance| {
            let mut items = section.children();
            let item =
                items.find(|item| item.child_text("InstanceID").as_deref() == Some(instance));
            item?.child_text("HostResource")
        })
        .collect();
    vm.disks.sort_by_key(|disk| {
        let position = order.iter().position(|found| storage::id(found) == disk.id);
        (position.unwrap_or(usize::MAX), disk.cdrom)
    });
    Ok(())
}

/// The deployment option that is marked as the default, or else the first (DSP0243, 9.8).
fn default_configuration(envelope: Element<'_>) -> Option<&str> {
    let options = envelope.child("DeploymentOptionSection")?;
    let mut all = options.all("Configuration");
    let marked = all.find(|option| is_on(&option.keyword("default")));
    marked.or(options.child("Configuration"))?.attribute("id")
}

/// Whether an item is part of the configuration, and not only the limit of a range (DSP0243, 8.4).
fn applies(item: Element<'_>, configuration: Option<&str>) -> bool {
    let is_selected = item.attribute("configuration").is_none_or(|names| {
        let mut names = names.split_whitespace();
        names.any(|name| Some(name) == configuration)
    });
    is_selected && ["", "normal"].contains(&&*item.keyword("bound"))
}

fn item(vm: &mut Vm, envelope: Element<'_>, item: Element<'_>) -> Result<(), ImportError> {
    let field = |name| item.child_text(name).unwrap_or_default();
    let subtype = field("ResourceSubType").to_ascii_lowercase();
    let name = item
        .child_text("ElementName")
        .or(item.child_text("Caption"));
    let name = name.unwrap_or_else(|| format!("item {}", field("InstanceID")));
    match text::number("ResourceType", &field("ResourceType"))? {
        PROCESSOR => vm.vcpus = text::number("number of vCPUs", &field("VirtualQuantity"))?,
        MEMORY => {
            let unit = item.child_text("AllocationUnits");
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
                .child_text("AutomaticAllocation")
                .is_some_and(|on| !is_on(&on))
            {
                vm.major(&id, "the disconnected NIC becomes connected");
            }
            if subtype.contains("sriov") {
                vm.major(&id, "the SR-IOV passthrough NIC becomes virtio-net");
            }
            let mac = item.child_text("Address");
            vm.nics.push(Nic {
                network: item.child_text("Connection").unwrap_or_else(|| id.clone()),
                mac: mac.as_deref().map(text::mac).transpose()?,
                id,
            });
        }
        kind @ (CD_DRIVE | DVD_DRIVE | DISK_DRIVE | LOGICAL_DISK) => {
            let cdrom = kind == CD_DRIVE || kind == DVD_DRIVE;
            match item.child_text("HostResource") {
                Some(resource) => {
                    let mut disk = storage::disk(envelope, &resource)?;
                    (disk.cdrom, disk.read_only) = (cdrom, cdrom);
                    if !cdrom {
                        vm.change_disk_bus(&disk.id, "emulated");
                    }
                    vm.disks.push(disk);
                }
                None if cdrom => vm.minor(&name, "empty cdrom drive"),
                None => vm.major(&name, "the OVF has no file for this disk"),
            }
        }
        FLOPPY if item.child_text("HostResource").is_some() => {
            vm.major(&name, "floppy disk, not copied");
        }
        FLOPPY => vm.minor(&name, "empty floppy drive"),
        USB_CONTROLLER => vm.minor(&name, "no USB"),
        GRAPHICS => vm.minor(&name, "remote display; use `godwit vm screen`"),
        SOUND => vm.minor(&name, "no sound device"),
        IDE_CONTROLLER | SCSI_CONTROLLER | OTHER_STORAGE => {}
        _ if subtype.contains("tpm") => vm.lose_tpm(&name),
        _ if subtype.contains("passthrough") => {
            vm.major(&name, &format!("passthrough device: {subtype}"));
        }
        _ if subtype.contains("vmci") || subtype.contains("soundcard") => {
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
            vm.lose_secure_boot();
        }
        _ if key.starts_with("pcipassthru") && key.ends_with(".present") && is_on(&value) => {
            vm.major(&key, "passthrough device");
        }
        // Exports list every switch that is off.
        _ if value == "false" => {}
        _ => vm.minor(
            setting.attribute("key").unwrap_or_default(),
            "VMware setting",
        ),
    }
    Ok(())
}
