//! The keys of a Proxmox configuration that become settings.

use percent_encoding::percent_decode_str;

use super::Properties;
use crate::text::is_on;
use crate::vm::Vm;

/// Must be called after the memory size is set. Any other key is unknown.
pub(super) fn parse(vm: &mut Vm, key: &str, value: &str) {
    let word = value.to_ascii_lowercase();
    match key {
        "description" => describe(vm, value),
        "protection" if is_on(value) => vm.set(key, "protect", "on"),
        // The prefix keeps a tag from becoming a label with an effect, such as a published port.
        "tags" => {
            for tag in value.split([';', ',', ' ']).filter(|tag| !tag.is_empty()) {
                vm.set(key, "label", format!("tag-{tag}=true"));
            }
        }
        "startup" => startup(vm, &word),
        "cpu" => cpu(vm, &word),
        "cpulimit" if value.parse() != Ok(0.0) => vm.set(key, "cpu-limit", value),
        "cpuunits" => vm.set(key, "cpu-weight", value),
        "balloon" if value == "0" => vm.set(key, "balloon", "off"),
        "balloon" if value.parse() != Ok(vm.memory_bytes >> 20) => {
            vm.set(key, "min-memory", format!("{value}M"));
        }
        "hotplug" if value == "0" => vm.set(key, "hot-plug", "off"),
        "hotplug" if word.contains("usb") => vm.minor(key, "no USB"),
        "hugepages" => {
            vm.set(key, "huge-pages", "2m");
            if value == "1024" {
                vm.minor(key, "no 1 GiB pages");
            }
        }
        // Godwit's defaults.
        "protection" | "cpulimit" | "balloon" | "hotplug" => {}
        _ => vm.unknown(key),
    }
}

/// Proxmox escapes descriptions like URLs.
pub(super) fn describe(vm: &mut Vm, text: &str) {
    vm.describe(&percent_decode_str(text).decode_utf8_lossy());
}

fn startup(vm: &mut Vm, value: &str) {
    for (key, value) in Properties::new(value, "order").0 {
        let item = format!("startup/{key}");
        match (&*key, value.parse::<u64>()) {
            // Low orders start first, and before VMs without one, which have priority 0.
            ("order", Ok(order @ 0..255)) => vm.set(&item, "start-priority", 255 - order),
            ("order", _) => vm.minor(&item, "only orders of up to 254 have a start priority"),
            ("down", _) => vm.set(&item, "stop-grace", value),
            ("up", _) => vm.minor(&item, "the delay before the next VM starts"),
            _ => vm.unknown(&item),
        }
    }
}

fn cpu(vm: &mut Vm, value: &str) {
    for (key, value) in Properties::new(value, "cputype").0 {
        match (&*key, value) {
            ("cputype", "host" | "x86-64-v2" | "x86-64-v3" | "x86-64-v4") => {
                vm.set("cpu", "cpu", value);
            }
            ("cputype", _) => vm.minor("cpu", "CPU model; the VM gets the cluster's model"),
            _ => vm.minor(&format!("cpu/{key}"), "CPU option"),
        }
    }
}
