//! libvirt's domain XML (libvirt.org, "Domain XML format").

mod devices;
mod topology;
mod tuning;

use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Disk, DiskFormat, Firmware, Location, SecureBoot, SourceFormat, Vm};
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
    // libvirt uses the first of several elements. The guest sees `hwuuid`, if the domain has one.
    vm.name = domain.child_text("name");
    let uuid = domain.child_text("hwuuid").or(domain.child_text("uuid"));
    vm.uuid = uuid.as_deref().map(text::uuid).transpose()?;
    memory(&mut vm, domain)?;
    vcpus(&mut vm, domain)?;
    for element in domain.children() {
        let label = element.label();
        match &*element.name() {
            "os" => os(&mut vm, element)?,
            "devices" => devices::parse(&mut vm, element, domain)?,
            "metadata" => {
                for data in element.children().filter(|data| data.name() != "libosinfo") {
                    vm.minor(
                        &format!("metadata/{}", data.label()),
                        "data of another application",
                    );
                }
            }
            "features" => {
                vm.hyperv |= element.child("hyperv").is_some_and(|all| {
                    !["", "custom"].contains(&&*all.keyword("mode"))
                        || all.children().any(|one| is_on(&one.keyword("state")))
                });
                let names = element.children().map(Element::name);
                let names: Vec<_> = names
                    .filter(|name| !["acpi", "apic", "pae", "vmport", "hyperv"].contains(&&**name))
                    .collect();
                if !names.is_empty() {
                    vm.minor(label, &names.join(", "));
                }
            }
            "cpu" => tuning::cpu(&mut vm, element),
            "clock" => clock(&mut vm, element),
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
            "title" | "description" => vm.describe(&element.text()),
            "maxmemory" => vm.set(label, "max-memory", bytes(element, &element.text())?),
            "vcpus" => vm.minor(label, "the state of individual vCPUs"),
            "cputune" => tuning::cpu_time(&mut vm, element),
            "memorybacking" => tuning::memory_backing(&mut vm, element),
            "memtune" | "blkiotune" | "numatune" | "iothreads" | "iothreadids" => {
                vm.minor(label, "host tuning");
            }
            "sysinfo" => vm.minor(label, "SMBIOS strings and firmware configuration"),
            "genid" => vm.minor(label, "the VM generation ID is not kept"),
            "launchsecurity" => vm.major(label, "guest memory is not encrypted"),
            "commandline" | "override" => {
                let detail = format!("custom QEMU options: {}", element.summary());
                vm.major(label, &detail);
            }
            // Read above, defaults, and how the source host confined its QEMU process.
            "name" | "uuid" | "hwuuid" | "memory" | "vcpu" | "currentmemory" | "pm"
            | "resource" | "seclabel" => {}
            _ => vm.unknown(label),
        }
    }
    let declared = domain
        .descendants("libosinfo")
        .find_map(|info| info.child_attribute("os", "id"));
    vm.windows = match declared.filter(|id| !id.ends_with("/unknown")) {
        Some(id) => id.contains("microsoft.com/win"),
        None => vm.hyperv,
    };
    vm.finish()
}

fn vcpus(vm: &mut Vm, domain: Element<'_>) -> Result<(), ImportError> {
    let count = |text| text::number::<u32>("number of vCPUs", text);
    let maximum = domain.child_text("vcpu").unwrap_or_default();
    if let Some(element) = domain.child("vcpu") {
        vm.vcpus = count(element.attribute("current").unwrap_or(&maximum))?;
        if vm.vcpus != count(&maximum)? {
            vm.set("vcpu", "max-vcpus", &maximum);
        }
        if element.attribute("cpuset").is_some() {
            vm.minor("vcpu", "CPU pinning");
        }
    } else if let Some(cpu) = domain.child("cpu") {
        for level in ["sockets", "dies", "clusters", "cores", "threads"] {
            let factor = count(cpu.child_attribute("topology", level).unwrap_or("1"))?;
            vm.vcpus = vm.vcpus.saturating_mul(factor);
        }
    }
    Ok(())
}

/// The NUMA cells, if there are any, take precedence over the `memory` element.
fn memory(vm: &mut Vm, domain: Element<'_>) -> Result<(), ImportError> {
    let mut total = 0_u64;
    for cell in domain.all("cpu").flat_map(|cpu| cpu.descendants("cell")) {
        total = total.saturating_add(bytes(cell, cell.attribute("memory").unwrap_or("0"))?);
    }
    if let (0, Some(element)) = (total, domain.child("memory")) {
        total = bytes(element, &element.text())?;
    }
    vm.set_memory(total, 1)?;
    if let Some(current) = domain.child("currentMemory")
        && bytes(current, &current.text())?.saturating_add(1 << 20) <= vm.memory_bytes
    {
        let size = bytes(current, &current.text())?.next_multiple_of(1 << 20);
        vm.set(current.label(), "min-memory", size);
        vm.minor(
            current.label(),
            "the VM gets its maximum memory, unless its node runs short",
        );
    }
    Ok(())
}

/// `count` in the unit of `element`.
fn bytes(element: Element<'_>, count: &str) -> Result<u64, ImportError> {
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
    Ok(text::number::<u64>("memory size", count)?.saturating_mul(unit))
}

fn clock(vm: &mut Vm, clock: Element<'_>) {
    let offset = clock.keyword("offset");
    vm.local_rtc = Some(
        ["localtime", "timezone"].contains(&&*offset) || clock.keyword("basis") == "localtime",
    );
    if !["", "utc", "localtime"].contains(&&*offset) || clock.attribute("adjustment").is_some() {
        vm.minor(
            clock.label(),
            "the RTC starts with the node's time, without an offset",
        );
    }
    vm.hyperv |= clock
        .all("timer")
        .any(|timer| timer.keyword("name") == "hypervclock" && is_on(&timer.keyword("present")));
}

/// `secure` and the feature `secure-boot` only select firmware that supports it (libvirt.org, "Secure Boot").
fn secure_boot(os: Element<'_>) -> SecureBoot {
    let feature = |name: &str| {
        let found = os
            .descendants("feature")
            .find(|found| found.keyword("name") == name);
        found.map(|found| is_on(&found.keyword("enabled")))
    };
    // How distributions name that firmware, and the templates with keys.
    let is_marked = |path: &str| {
        ["secboot", ".ms.", "-ms-"]
            .iter()
            .any(|mark| path.contains(mark))
    };
    let is_supported = feature("secure-boot").unwrap_or_else(|| {
        os.child_attribute("loader", "secure").is_some_and(is_on)
            || os.child_text("loader").is_none_or(|path| is_marked(&path))
    });
    let has_keys = feature("enrolled-keys").unwrap_or_else(|| {
        os.child_attribute("nvram", "template")
            .is_some_and(is_marked)
    });
    match (is_supported, has_keys) {
        (false, _) => SecureBoot::Off,
        (true, false) => SecureBoot::Supported,
        (true, true) => SecureBoot::Enrolled,
    }
}

fn os(vm: &mut Vm, os: Element<'_>) -> Result<(), ImportError> {
    if os.keyword("firmware") == "efi" {
        vm.firmware = Firmware::Uefi;
    }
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
            "boot" | "firmware" => {}
            "bootmenu" | "bios" | "smbios" => vm.minor(&item, "firmware option"),
            _ => vm.unknown(&item),
        }
    }
    if vm.firmware == Firmware::Uefi {
        vm.secure_boot = secure_boot(os);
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
