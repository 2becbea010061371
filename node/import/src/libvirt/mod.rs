//! libvirt's domain XML (libvirt.org, "Domain XML format").

mod devices;

use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Disk, DiskFormat, Firmware, Location, SourceFormat, Vm};
use crate::xml::Element;

pub(crate) fn parse(domain: Element<'_>) -> Result<Vm, ImportError> {
    let mut vm = Vm::new(SourceFormat::Libvirt);
    // Only a running domain has a positive ID, and the locks of its block devices are invisible here.
    if domain.keyword("id").parse::<u64>().is_ok_and(|id| id > 0) {
        let detail = "the XML was dumped while the VM was running; shut the VM down and dump it again, or the copy may be corrupt";
        vm.major("running VM", detail);
    }
    for name in ["name", "uuid", "memory", "vcpu"] {
        if domain.all(name).count() > 1 {
            vm.repeated(name);
        }
    }
    for element in domain.children() {
        let label = element.label();
        match &*element.name() {
            "name" => vm.name = Some(element.text()),
            "uuid" if vm.uuid.is_none() => vm.uuid = Some(text::uuid(&element.text())?),
            // This one is what the guest sees, if the domain has both.
            "hwuuid" => vm.uuid = Some(text::uuid(&element.text())?),
            "memory" => {
                let (count, unit) = memory(element)?;
                vm.set_memory(count, unit)?;
            }
            "vcpu" => {
                let maximum = element.text();
                let count = element.attribute("current").unwrap_or(&maximum);
                vm.vcpus = text::number("number of vCPUs", count)?;
                if count != maximum {
                    vm.minor(label, "no CPU hotplug; the VM gets the current count");
                }
                if element.attribute("cpuset").is_some() {
                    vm.minor(label, "CPU pinning");
                }
            }
            "os" => os(&mut vm, element)?,
            "devices" => devices::parse(&mut vm, element, domain.child("os"))?,
            "metadata" => metadata(&mut vm, element),
            "features" => {
                let names = element.children().map(Element::name);
                let names: Vec<_> = names
                    .filter(|name| !["acpi", "apic", "pae", "vmport"].contains(&&**name))
                    .collect();
                if !names.is_empty() {
                    vm.minor(label, &names.join(", "));
                }
            }
            "cpu" => vm.minor(
                label,
                "CPU model and topology; the VM gets the cluster's model",
            ),
            "clock" if !["", "utc"].contains(&&*element.keyword("offset")) => {
                vm.minor(label, "the VM's clock is in UTC");
            }
            "on_poweroff" if element.text().eq_ignore_ascii_case("destroy") => {}
            "on_reboot" if element.text().eq_ignore_ascii_case("restart") => {}
            "on_crash" if element.text().eq_ignore_ascii_case("destroy") => {}
            "on_poweroff" | "on_reboot" | "on_crash" | "on_lockfailure" => {
                vm.minor(label, &format!("the action {}", element.text()));
            }
            "pm" if element
                .children()
                .any(|state| is_on(&state.keyword("enabled"))) =>
            {
                vm.minor(label, "the guest cannot suspend");
            }
            "title" | "description" => vm.minor(label, "VMs have no description"),
            "maxmemory" | "vcpus" => vm.minor(label, "no CPU or memory hotplug"),
            "cputune" | "memtune" | "blkiotune" | "numatune" | "memorybacking" | "iothreads"
            | "iothreadids" => vm.minor(label, "host tuning; see `godwit vm set --help`"),
            "sysinfo" => vm.minor(label, "SMBIOS strings and firmware configuration"),
            "genid" => vm.minor(label, "VM generation ID"),
            "launchsecurity" => vm.major(label, "guest memory is not encrypted"),
            "commandline" | "override" => {
                let detail = format!("custom QEMU options: {}", element.summary());
                vm.major(label, &detail);
            }
            // Defaults, and how the source host confined its QEMU process.
            "uuid" | "currentmemory" | "clock" | "pm" | "resource" | "seclabel" => {}
            _ => vm.unknown(label),
        }
    }
    if let Some(current) = domain.child("currentMemory") {
        let (count, unit) = memory(current)?;
        if count.saturating_mul(unit).saturating_add(1 << 20) <= vm.memory_bytes {
            vm.minor(
                current.label(),
                "the VM gets its maximum memory; see `godwit vm set --min-memory`",
            );
        }
    }
    vm.finish()
}

/// A number, and its unit in bytes.
fn memory(element: Element<'_>) -> Result<(u64, u64), ImportError> {
    let name = element.keyword("unit");
    let unit = match &*name {
        "b" | "byte" | "bytes" => 1,
        "kb" => 1_000,
        "" | "k" | "kib" => 1 << 10,
        "mb" => 1_000_000,
        "m" | "mib" => 1 << 20,
        "gb" => 1_000_000_000,
        "g" | "gib" => 1 << 30,
        "tb" => 1_000_000_000_000,
        "t" | "tib" => 1 << 40,
        _ => return Err(text::invalid("memory unit", &name)),
    };
    Ok((text::number("memory size", &element.text())?, unit))
}

fn metadata(vm: &mut Vm, metadata: Element<'_>) {
    for element in metadata.children() {
        let os = element.child_attribute("os", "id").unwrap_or_default();
        if element.name() != "libosinfo" {
            let item = format!("metadata/{}", element.label());
            vm.minor(&item, "data of another application");
        } else if os.contains("microsoft.com/win") {
            vm.lose_windows();
        }
    }
}

fn os(vm: &mut Vm, os: Element<'_>) -> Result<(), ImportError> {
    if os.keyword("firmware") == "efi" {
        vm.firmware = Firmware::Uefi;
    }
    let mut secure_boot = false;
    for element in os.children() {
        let item = format!("os/{}", element.label());
        match &*element.name() {
            "type" => check_type(element)?,
            "loader" => {
                let path = element.text().to_ascii_lowercase();
                if element.keyword("type") == "pflash" || path.contains("ovmf") {
                    vm.firmware = Firmware::Uefi;
                }
                if !path.is_empty() {
                    vm.minor(&item, "the VM uses the firmware installed on its node");
                }
                secure_boot |= is_on(&element.keyword("secure"));
            }
            "firmware" => {
                secure_boot |= element.all("feature").any(|feature| {
                    feature.keyword("name") == "secure-boot" && is_on(&feature.keyword("enabled"))
                });
            }
            "nvram" => {
                vm.firmware = Firmware::Uefi;
                let location = match element.text() {
                    path if path.is_empty() => devices::location(element),
                    path => Some(Location::Path(path)),
                };
                let format = element.attribute("format").unwrap_or("raw");
                let format = DiskFormat::declared(Vm::VARIABLES, format)?;
                vm.variables = location.map(|found| Disk::new(Vm::VARIABLES, found, Some(format)));
            }
            "kernel" => vm.major(&item, "direct kernel boot; the VM boots from its disks"),
            "initrd" | "cmdline" => vm.minor(&item, "part of direct kernel boot"),
            "boot" if element.keyword("dev") == "network" => vm.minor(&item, "network boot"),
            "boot" => {}
            "bootmenu" | "bios" | "smbios" => vm.minor(&item, "firmware option"),
            _ => vm.unknown(&item),
        }
    }
    if secure_boot {
        vm.lose_secure_boot();
    }
    if vm.firmware == Firmware::Uefi && vm.variables.is_none() {
        vm.minor(
            "UEFI variables",
            "the XML names no file; the VM starts with an empty store",
        );
    }
    Ok(())
}

fn check_type(element: Element<'_>) -> Result<(), ImportError> {
    let (kind, arch) = (element.text(), element.keyword("arch"));
    let what = if !kind.eq_ignore_ascii_case("hvm") {
        format!("the domain's OS type is {kind:?}: it is a container or a paravirtualized guest")
    } else if !["", "x86_64", "i686"].contains(&&*arch) {
        format!("the domain's architecture is {arch:?}")
    } else {
        return Ok(());
    };
    let fix = "only fully virtualized x86 VMs can be imported";
    Err(ImportError::unsupported(what, fix))
}
