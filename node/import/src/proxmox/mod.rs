//! Proxmox VE's VM configuration, as a file or as the output of `qm config` (qm.conf(5)).

mod devices;
mod options;

use std::collections::BTreeMap;

use crate::error::ImportError;
use crate::text::{self, is_on};
use crate::vm::{Firmware, SourceFormat, Vm};

/// A file with one of these keys, with any index, is taken for a Proxmox configuration.
const SIGNS: [&str; 11] = [
    "memory", "cores", "ostype", "smbios", "scsihw", "bootdisk", "boot", "ide", "sata", "scsi",
    "virtio",
];
/// The memory of a VM without that key, in MiB.
const DEFAULT_MEMORY: u64 = 512;

type Settings<'a> = BTreeMap<String, &'a str>;

/// A value of the form `default,key=value,...`.
struct Properties<'a>(Vec<(String, &'a str)>);

impl<'a> Properties<'a> {
    /// A part without a key gets `default_key`.
    fn new(value: &'a str, default_key: &str) -> Self {
        let parts = value.split(',').map(str::trim);
        let pairs = parts.filter(|part| !part.is_empty()).map(|part| {
            let (key, value) = part.split_once('=').unwrap_or((default_key, part));
            (key.trim().to_ascii_lowercase(), value.trim())
        });
        Self(pairs.collect())
    }

    fn value(&self, key: &str) -> Option<&'a str> {
        let found = self.0.iter().find(|(found, _)| found == key);
        found.map(|(_, value)| *value)
    }

    fn is_on(&self, key: &str) -> bool {
        self.value(key).is_some_and(is_on)
    }
}

pub(crate) fn is_configuration(text: &str) -> bool {
    let mut keys = text.lines().filter_map(|line| line.split_once(':'));
    keys.any(|(key, _)| SIGNS.contains(&family(&key.trim().to_ascii_lowercase())))
}

pub(crate) fn parse(text: &str) -> Result<Vm, ImportError> {
    let mut vm = Vm::new(SourceFormat::Proxmox);
    let settings = current_settings(&mut vm, text)?;
    let value = |key: &str| settings.get(key).copied();
    if value("rootfs").is_some() {
        let what = "the configuration is that of an LXC container";
        return Err(ImportError::unsupported(what, "only VMs can be imported"));
    }
    let count = |key| value(key).map_or(Ok(1), |count| text::number::<u32>("CPU count", count));
    vm.vcpus = match value("vcpus") {
        Some(_) => count("vcpus")?,
        None => count("cores")?.saturating_mul(count("sockets")?),
    };
    let maximum = count("cores")?.saturating_mul(count("sockets")?);
    if maximum > vm.vcpus {
        vm.set("cores", "max-vcpus", maximum);
    }
    let memory = value("memory").and_then(|all| Properties::new(all, "current").value("current"));
    let memory = memory.map_or(Ok(DEFAULT_MEMORY), |size| text::number("memory size", size))?;
    vm.set_memory(memory, 1 << 20)?;
    vm.firmware = match value("bios").map(str::to_ascii_lowercase).as_deref() {
        Some("ovmf") => Firmware::Uefi,
        Some("seabios") | None => Firmware::Bios,
        Some(other) => return Err(text::invalid("value of bios", other)),
    };
    // net2 comes before net10.
    let mut sorted: Vec<_> = settings.iter().collect();
    sorted.sort_by_key(|(key, _)| (family(key), key.len()));
    for (key, value) in sorted {
        setting(&mut vm, key, value, &settings)?;
    }
    if vm.firmware == Firmware::Uefi && vm.variables.is_none() {
        vm.minor(
            "UEFI variables",
            "there is no efidisk0; the VM starts with an empty store",
        );
    }
    sort_disks(&mut vm, value("boot").unwrap_or("cdn"), value("bootdisk"));
    vm.finish()
}

/// The settings before the first section. The sections hold snapshots and changes that are not applied yet.
fn current_settings<'a>(vm: &mut Vm, text: &'a str) -> Result<Settings<'a>, ImportError> {
    let mut settings = BTreeMap::new();
    let mut section: Option<String> = None;
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() {
            continue;
        }
        if let Some(comment) = line.strip_prefix('#') {
            // A section's comment describes its snapshot.
            if section.is_none() {
                options::describe(vm, comment);
            }
        } else if let Some(name) = line
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            let lowercase = name.to_ascii_lowercase();
            if lowercase != "pending" && !lowercase.starts_with("special:") {
                vm.minor(line, "snapshot; only the current state is imported");
            }
            section = Some(lowercase);
        } else if section.as_deref() == Some("pending") {
            vm.minor(
                "[PENDING]",
                &format!("change that was never applied: {line}"),
            );
        } else if section.is_none() {
            let invalid = |problem: &str| ImportError::Invalid(format!("line {number} {problem}"));
            let pair = line.split_once(':');
            let (key, value) = pair.ok_or_else(|| invalid("is not of the form `key: value`"))?;
            let key = match key.trim().to_ascii_lowercase() {
                alias if alias == "cdrom" => "ide2".to_owned(),
                key => key,
            };
            // Proxmox uses the last value.
            if settings.insert(key.clone(), value.trim()).is_some() {
                vm.repeated(&key);
            }
        }
    }
    Ok(settings)
}

/// A key without its index.
fn family(key: &str) -> &str {
    key.trim_end_matches(|c: char| c.is_ascii_digit())
}

fn setting(
    vm: &mut Vm,
    key: &str,
    value: &str,
    settings: &Settings<'_>,
) -> Result<(), ImportError> {
    let word = value.to_ascii_lowercase();
    match family(key) {
        "name" => vm.name = Some(value.into()),
        "ide" | "sata" | "scsi" | "virtio" => devices::disk(vm, key, value, settings)?,
        "efidisk" => devices::variables(vm, key, value)?,
        "net" => devices::nic(vm, key, value, settings)?,
        "smbios" => {
            let properties = Properties::new(value, "");
            vm.uuid = properties.value("uuid").map(text::uuid).transpose()?;
            if properties.0.iter().any(|(key, _)| key != "uuid") {
                vm.minor(key, "SMBIOS strings other than the UUID");
            }
        }
        "agent" => {
            let properties = Properties::new(value, "enabled");
            vm.guest_agent = properties.is_on("enabled");
            for (option, _) in properties
                .0
                .iter()
                .filter(|(option, _)| option != "enabled")
            {
                vm.minor(&format!("{key}/{option}"), "guest agent option");
            }
        }
        "acpi" | "kvm" if !is_on(value) => vm.minor(key, "cannot be turned off"),
        "watchdog" => {
            vm.watchdog = true;
            let action = Properties::new(&word, "model").value("action");
            if let Some(action) = action.filter(|action| *action != "reset") {
                vm.minor(key, &format!("the action {action}"));
            }
        }
        "arch" if word != "x86_64" => {
            let what = format!("the VM's architecture is {value:?}");
            return Err(ImportError::unsupported(
                what,
                "only x86 VMs can be imported",
            ));
        }
        "ostype" => vm.windows = word.starts_with('w'),
        "machine" if word.contains(',') => vm.minor(key, &format!("machine options: {value}")),
        "usb" if word.contains("spice") => vm.minor(key, "no USB"),
        "serial" if word == "socket" => {
            if key != "serial0" {
                vm.minor(key, "the VM has one serial port");
            }
        }
        "hostpci" | "usb" | "serial" | "parallel" => {
            vm.major(key, &format!("passthrough device: {value}"));
        }
        "tpmstate" => devices::tpm(vm, key, value)?,
        "virtiofs" => vm.major(key, &format!("shared host directory: {value}")),
        "ivshmem" => vm.major(key, "memory shared with other VMs"),
        "args" => vm.major(key, &format!("custom QEMU options: {value}")),
        "amd-sev" | "intel-tdx" => vm.major(key, "guest memory is not encrypted"),
        "vmstate" => vm.major(key, "the VM is hibernated; its memory is not imported"),
        "lock" => {
            let detail =
                format!("Proxmox has locked the VM ({value}); its disks may be incomplete");
            vm.major(key, &detail);
        }
        "unused" => vm.minor(key, &format!("detached volume, not copied: {value}")),
        "numa" | "onboot" | "template" if word == "0" => {}
        "localtime" => vm.local_rtc = Some(is_on(value)),
        "startdate" => vm.minor(key, "the RTC starts with the node's time"),
        "numa" | "shares" | "affinity" | "keephugepages" => vm.minor(key, "host tuning"),
        "onboot" => vm.minor(key, "the VM starts with its node if it was running before"),
        "template" | "hookscript" | "migrate_downtime" | "migrate_speed" => {
            vm.minor(key, &format!("setting of the Proxmox host: {value}"));
        }
        "vga" | "spice_enhancements" | "keyboard" => vm.change_display(key),
        "audio" => vm.minor(key, "no sound device"),
        "vmgenid" => vm.minor(key, "the VM generation ID is not kept"),
        // The values are not shown, because they include a password.
        "ciuser" | "cipassword" | "citype" | "ciupgrade" | "cicustom" | "ipconfig" | "sshkeys"
        | "nameserver" | "searchdomain" => {
            vm.minor(
                key,
                "cloud-init setting; the cloud-init drive is copied as it is",
            );
        }
        // Read by `parse`.
        "cores" | "sockets" | "vcpus" | "memory" | "bios" | "boot" | "bootdisk" => {}
        // Proxmox's bookkeeping, and hardware of which Godwit provides its own.
        "digest" | "meta" | "parent" | "arch" | "machine" | "scsihw" | "tablet" | "rng" | "kvm"
        | "acpi" => {}
        _ => options::parse(vm, key, value),
    }
    Ok(())
}

/// Sorts by `order=scsi0;ide2`, or by the older `cdn`, in which `c` is `bootdisk` and `d` a CD-ROM.
fn sort_disks(vm: &mut Vm, boot: &str, bootdisk: Option<&str>) {
    let boot = boot.to_ascii_lowercase();
    let boot = Properties::new(&boot, "legacy");
    let (order, letters) = (boot.value("order"), boot.value("legacy").unwrap_or("cdn"));
    vm.disks.sort_by_key(|disk| {
        let is_boot_disk = bootdisk.is_some_and(|id| id.eq_ignore_ascii_case(&disk.id));
        let position = match order {
            Some(order) => order.split([';', ' ']).position(|id| id.trim() == disk.id),
            None if disk.cdrom => letters.find('d'),
            None => letters
                .find('c')
                .filter(|_| is_boot_disk || bootdisk.is_none()),
        };
        (position.unwrap_or(usize::MAX), disk.cdrom)
    });
    if order.is_some_and(|order| order.starts_with("net")) {
        vm.minor("boot", "network boot");
    }
}
