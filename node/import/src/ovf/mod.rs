//! OVF descriptors (DMTF DSP0243), with the extensions of VMware and VirtualBox.

mod hardware;
mod items;
mod storage;

use crate::attachment::Interface;
use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Firmware, SourceFormat, Vm};
use crate::xml::Element;

pub(crate) fn parse(envelope: Element<'_>) -> Result<Vm, ImportError> {
    let systems: Vec<_> = envelope.descendants("VirtualSystem").collect();
    if systems.is_empty() && envelope.child("Content").is_some() {
        let what = "the descriptor has the layout of OVF 0.9; only OVF 1 and 2 are supported";
        let fix = "convert it with VMware's ovftool, or use its disk with `godwit image import` and `godwit vm create --image`";
        return Err(ImportError::unsupported(what, fix));
    }
    let [system] = systems[..] else {
        let what = format!("the OVF describes {} virtual systems", systems.len());
        let fix = "export each VM to a separate OVF or OVA";
        return Err(ImportError::unsupported(what, fix));
    };
    let mut vm = Vm::new(SourceFormat::Ovf);
    let id = system.attribute("id").map(str::to_owned);
    vm.name = system.child_text("Name").or(id);
    let Some(section) = system.child("VirtualHardwareSection") else {
        return Err(ImportError::Invalid(
            "the OVF has no VirtualHardwareSection".into(),
        ));
    };
    if system.all("VirtualHardwareSection").count() > 1 {
        vm.repeated(section.label());
    }
    hardware::parse(&mut vm, envelope, system, section)?;
    for element in envelope.children().chain(system.children()) {
        let label = element.label();
        match &*element.name() {
            "machine" => virtualbox(&mut vm, element)?,
            "operatingsystemsection" => vm.windows = is_windows(element),
            "productsection" if element.child("Property").is_some() => {
                let detail = "the guest does not receive its OVF properties, such as addresses and passwords";
                vm.major(label, detail);
            }
            "productsection" => vm.minor(label, "the product's name, vendor and version"),
            "annotationsection" => {
                vm.describe(&element.child_text("Annotation").unwrap_or_default());
            }
            "eulasection" => vm.minor(label, "license terms; read them in the OVF"),
            "deploymentoptionsection" => vm.minor(
                label,
                "the default configuration is used; see --vcpus and --memory",
            ),
            "references"
            | "disksection"
            | "networksection"
            | "virtualsystem"
            | "info"
            | "name"
            | "virtualsystemcollection"
            | "virtualhardwaresection"
            | "bootordersection"
            | "strings" => {}
            _ => vm.unknown(label),
        }
    }
    if vm.firmware == Firmware::Uefi {
        vm.minor(
            "UEFI variables",
            "not imported from an OVF; the VM starts with an empty store",
        );
    }
    vm.finish()
}

/// A vendor's type is more exact than the standard's, which exporters leave at "other" for recent systems.
fn is_windows(section: Element<'_>) -> bool {
    let vendor = section
        .attribute("osType")
        .map(str::to_owned)
        .or(section.child_text("OSType"));
    let vendor = vendor.unwrap_or_default().to_ascii_lowercase();
    if !vendor.is_empty() && !vendor.starts_with("other") {
        return vendor.starts_with("win");
    }
    let description = section.child_text("Description").unwrap_or_default();
    // Values of `OSType` in CIM_OperatingSystem.
    let id = section.keyword("id").parse::<u16>();
    matches!(
        id,
        Ok(15..=19 | 58 | 63 | 67 | 69..=77 | 103 | 105 | 111..=117)
    ) || description.to_ascii_lowercase().contains("windows")
}

/// VirtualBox keeps the UUID, the firmware and the MAC addresses only in its own section.
fn virtualbox(vm: &mut Vm, machine: Element<'_>) -> Result<(), ImportError> {
    let Some(hardware) = machine.child("Hardware") else {
        return Ok(());
    };
    let uuid = hardware.attribute("uuid").or(machine.attribute("uuid"));
    vm.uuid = uuid.map(text::uuid).transpose()?;
    let firmware = hardware.child("Firmware");
    if firmware.is_some_and(|firmware| firmware.keyword("type").starts_with("efi")) {
        vm.firmware = Firmware::Uefi;
    }
    let adapters = hardware
        .all("Network")
        .flat_map(|network| network.all("Adapter"));
    let adapters = adapters.filter(|adapter| is_on(&adapter.keyword("enabled")));
    for (nic, adapter) in vm.nics.iter_mut().zip(adapters) {
        let slot = adapter.keyword("slot").parse().ok();
        nic.interface = slot
            .and_then(items::virtualbox_interface)
            .map_or(Interface::Unknown, Interface::Exact);
        if let (None, Some(mac)) = (&nic.mac, adapter.attribute("MACAddress")) {
            nic.mac = Some(text::mac(mac)?);
        }
    }
    // VirtualBox's default is local time.
    vm.local_rtc = Some(
        !machine
            .descendants("RTC")
            .any(|rtc| rtc.keyword("localOrUTC") == "utc"),
    );
    for tpm in hardware.all("TrustedPlatformModule") {
        match &*tpm.keyword("type") {
            "" | "none" => {}
            "v2_0" => vm.tpm = true,
            _ => vm.lose_tpm(tpm.label()),
        }
    }
    for (name, what) in [
        ("SharedFolder", "shared host directory"),
        ("DeviceFilter", "USB passthrough device"),
    ] {
        for element in hardware.descendants(name) {
            vm.major(name, &format!("{what}: {}", element.summary()));
        }
    }
    for device in hardware
        .all("HostPci")
        .flat_map(|pci| pci.descendants("Device"))
    {
        vm.major(
            "HostPci",
            &format!("passthrough device: {}", device.summary()),
        );
    }
    vm.minor(machine.label(), "other VirtualBox settings");
    Ok(())
}

/// The bytes in a unit such as `byte * 2^20` (DSP0004, annex C), or in the names that older exporters use.
fn unit_bytes(unit: &str) -> Result<u64, ImportError> {
    let compact = unit.to_ascii_lowercase().replace(char::is_whitespace, "");
    let bytes = match &*compact {
        "byte" | "bytes" => Some(1),
        "kb" | "kilobytes" => Some(1 << 10),
        "mb" | "megabytes" => Some(1 << 20),
        "gb" | "gigabytes" => Some(1 << 30),
        other => other.strip_prefix("byte*").and_then(|factor| {
            let (base, exponent) = factor.split_once('^').unwrap_or((factor, "1"));
            base.parse::<u64>()
                .ok()?
                .checked_pow(exponent.parse().ok()?)
        }),
    };
    bytes.ok_or_else(|| text::invalid("unit of size", unit))
}
