//! Checks of the values in commands.

use godwit_proto::api;
use godwit_proto::cluster::{
    Capacity, CpuFeatures, FeatureLevel, GuestTemplate, Labels, Released, Settings, limits,
    project_name,
};
use godwit_proto::device::Queues;
use godwit_proto::firmware::Firmware;
use godwit_proto::guest::{HugePages, Kernel};
use godwit_proto::hardware::HardwareOptions;
use godwit_proto::id::PAGE_BYTES;
use godwit_proto::settings::{CLUSTER, Kind, Setting, Values};

use super::refusal::Refusal;

/// Checks a name: a DNS label (RFC 1123, section 2.1) in lower case.
pub(super) fn name(field: &str, name: &str) -> Result<(), Refusal> {
    let allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let good = (1..=limits::MAX_NAME_BYTES).contains(&name.len())
        && name.chars().all(allowed)
        && !name.starts_with('-')
        && !name.ends_with('-');
    match good {
        true => Ok(()),
        false => Err(Refusal::invalid(
            field,
            format!(
                "must be 1 to {} characters (a-z, 0-9 and dashes, with no dash at either end), not {:?}",
                limits::MAX_NAME_BYTES,
                quote(name)
            ),
        )),
    }
}

/// Checks the name of an object in a project.
pub(super) fn name_in_project(field: &str, full: &str) -> Result<(), Refusal> {
    name(field, without_project(full))
}

/// The name within its project. An invalid prefix stays, so that the name is invalid.
pub(super) fn without_project(full: &str) -> &str {
    match full.split_once('/') {
        Some((project, local)) if project != project_name::DEFAULT && name("", project).is_ok() => {
            local
        }
        _ => full,
    }
}

/// Checks a line of text for display.
pub(super) fn text(field: &str, text: &str) -> Result<(), Refusal> {
    longest(field, text, limits::MAX_TEXT_BYTES)?;
    match text.chars().any(char::is_control) {
        true => Err(Refusal::invalid(
            field,
            "must not contain control characters",
        )),
        false => Ok(()),
    }
}

/// Checks a line of text that must not be empty.
pub(super) fn filled(field: &str, value: &str) -> Result<(), Refusal> {
    match value.is_empty() {
        true => Err(Refusal::invalid(field, "must not be empty")),
        false => text(field, value),
    }
}

pub(super) fn longest(field: &str, text: &str, max: usize) -> Result<(), Refusal> {
    match text.len() {
        length if length > max => Err(Refusal::invalid(
            field,
            format!("must be at most {max} bytes, not {length}"),
        )),
        _ => Ok(()),
    }
}

/// Checks the length of a list.
pub(super) fn entries(field: &str, count: usize, max: usize) -> Result<(), Refusal> {
    if count > max {
        let problem = format!("must have at most {max} entries");
        return Err(Refusal::invalid(field, problem));
    }
    Ok(())
}

/// Checks that the cluster may have one more than `count` of something.
pub(super) const fn below(count: usize, max: usize, what: &'static str) -> Result<(), Refusal> {
    match count < max {
        true => Ok(()),
        false => Err(Refusal::Limit { what, max }),
    }
}

pub(super) fn volume_size(size_bytes: u64) -> Result<(), Refusal> {
    match size_bytes > 0 && size_bytes.is_multiple_of(512) {
        true => Ok(()),
        false => Err(Refusal::invalid(
            "size",
            "must be a nonzero multiple of 512 bytes",
        )),
    }
}

pub(super) fn volume_sizes(sizes: &[u64]) -> Result<(), Refusal> {
    sizes.iter().copied().try_for_each(volume_size)
}

pub(super) fn labels(field: &str, labels: &Labels) -> Result<(), Refusal> {
    if labels.len() > limits::MAX_LABELS {
        let max = limits::MAX_LABELS;
        return Err(Refusal::invalid(field, format!("must be at most {max}")));
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    let good = |text: &str| text.len() <= limits::MAX_LABEL_BYTES && text.chars().all(allowed);
    for (key, value) in labels.iter() {
        if key.is_empty() || !good(key) || !good(value) {
            return Err(Refusal::invalid(
                field,
                format!(
                    "must have keys and values of at most {} characters (A-Z, a-z, 0-9 and -_./), not {:?}",
                    limits::MAX_LABEL_BYTES,
                    quote(&format!("{key}={value}"))
                ),
            ));
        }
    }
    Ok(())
}

pub(super) fn capacity(capacity: &Capacity) -> Result<(), Refusal> {
    // 4 PiB and 65,536 processors: more than any machine has, and far below the point where sums
    // overflow.
    if capacity.memory_bytes > 1 << 52 {
        return Err(Refusal::invalid("memory", "must be at most 4 PiB"));
    }
    if !(1..=1 << 16).contains(&capacity.cpus) {
        return Err(Refusal::invalid("CPU count", "must be 1 to 65536"));
    }
    Ok(())
}

pub(super) fn cpu(cpu: &CpuFeatures) -> Result<(), Refusal> {
    filled("CPU vendor", &cpu.vendor)?;
    let max = limits::MAX_CPU_FEATURES;
    entries("CPU features", cpu.features.len(), max)?;
    if !cpu.features.is_sorted() {
        return Err(Refusal::invalid("CPU features", "must be sorted"));
    }
    let max = limits::MAX_XSAVE_COMPONENTS;
    entries("XSAVE components", cpu.components.len(), max)?;
    let needed = cpu.components.iter().flat_map(|part| &part.needed_by);
    for (index, feature) in cpu.features.iter().chain(needed).enumerate() {
        longest("CPU feature name", feature, limits::MAX_LABEL_BYTES)?;
        if index > 16 * limits::MAX_CPU_FEATURES {
            return Err(Refusal::invalid(
                "XSAVE components",
                "refer to too many features",
            ));
        }
    }
    Ok(())
}

/// Checks everything in a template that does not depend on other objects.
pub(super) fn template(template: &GuestTemplate) -> Result<(), Refusal> {
    let max = limits::MAX_GUEST_VCPUS;
    if !(1..=max).contains(&template.vcpus) {
        return Err(Refusal::invalid("vCPUs", format!("must be 1 to {max}")));
    }
    if !(1..=Queues::MAX).contains(&template.queues.count(template.vcpus)) {
        return Err(Refusal::invalid(
            "queues",
            format!("must be 1 to {}", Queues::MAX),
        ));
    }
    if !limits::GUEST_MEMORY_BYTES.contains(&template.memory_bytes) {
        return Err(Refusal::invalid(
            "memory",
            "must be 16 MiB to 1 TiB; a size without a unit is in bytes",
        ));
    }
    let page = match template.huge_pages {
        HugePages::Huge2M => 2 << 20,
        HugePages::None | HugePages::Transparent => PAGE_BYTES,
    };
    if !template.memory_bytes.is_multiple_of(page) {
        let problem = format!("must be a multiple of the page size ({page} bytes)");
        return Err(Refusal::invalid("memory", problem));
    }
    hardware(template)?;
    labels("node selector", &template.node_selector)?;
    // The limit for a firmware path is that of its spelling in released versions, which must agree.
    let released = template.at_level(FeatureLevel::INITIAL);
    let boot = &released.boot;
    match &boot.kernel {
        Kernel::BuiltIn => {}
        Kernel::File(path) => filled("kernel", path)?,
        // Only a VM's node knows which of them its `firmware` is.
        Kernel::Firmware(_) | Kernel::CloudHv(_) | Kernel::Bios(_) => {
            let problem = "must refer to firmware in the form that cluster VMs use";
            return Err(Refusal::invalid("kernel", problem));
        }
    }
    boot.initrd
        .iter()
        .try_for_each(|path| filled("initrd", path))?;
    boot.cmdline
        .iter()
        .try_for_each(|line| text("kernel command line", line))?;
    if boot.cmdline.iter().any(|line| !line.is_ascii()) {
        return Err(Refusal::invalid("kernel command line", "must be ASCII"));
    }
    entries("volumes", template.volumes.len(), limits::MAX_GUEST_VOLUMES)?;
    let max = limits::MAX_GUEST_NETWORKS;
    entries("networks", template.networks.len(), max)?;
    let volumes = template.volumes.iter().map(|volume| &volume.id);
    let devices: Vec<&String> = volumes
        .chain(template.networks.iter().map(|n| &n.id))
        .collect();
    for (index, device) in devices.iter().enumerate() {
        name("device name", device)?;
        if devices[..index].contains(device) {
            return Err(Refusal::invalid(
                "device name",
                format!("{device} is used more than once"),
            ));
        }
    }
    // Logs of the releases may contain VMs with more devices than slots, which fail only when they start.
    if (!template.slots.is_implied() || template.hardware != HardwareOptions::default())
        && let Err(error) = template.devices()
    {
        return Err(Refusal::invalid(
            "PCI slots",
            format!("are invalid: {error}"),
        ));
    }
    for net in &template.networks {
        // Multicast addresses are not for devices (IEEE 802, section 8.2).
        let problem = match net.mac {
            [0, 0, 0, 0, 0, 0] => "is all zeros",
            [first, ..] if first & 1 != 0 => "is a multicast address (its first byte is odd)",
            _ => continue,
        };
        return Err(Refusal::invalid(
            format!("MAC address of {}", net.id),
            format!(
                "{problem}; use an address such as 52:54:00:12:34:56, or omit it to have one generated"
            ),
        ));
    }
    Ok(())
}

/// A maximum below the VM's size is allowed, and means that the VM cannot grow.
fn hardware(template: &GuestTemplate) -> Result<(), Refusal> {
    let options = &template.hardware;
    let has_bios = template.firmware == Some(Firmware::Bios);
    let (field, problem) = if options.max_vcpus > limits::MAX_GUEST_VCPUS {
        (
            "maximum vCPUs",
            format!("must be at most {}", limits::MAX_GUEST_VCPUS),
        )
    } else if options.max_memory_bytes != 0
        && !limits::GUEST_MEMORY_BYTES.contains(&options.max_memory_bytes)
    {
        (
            "maximum memory",
            "must be 16 MiB to 1 TiB; a size without a unit is in bytes".into(),
        )
    } else if options.min_memory_bytes != 0
        && !(*limits::GUEST_MEMORY_BYTES.start()..=template.memory_bytes)
            .contains(&options.min_memory_bytes)
    {
        (
            "minimum memory",
            "must be between 16 MiB and the VM's memory, or 0".into(),
        )
    } else if options.min_memory_bytes != 0 && !options.balloon {
        ("minimum memory", "requires the balloon".into())
    } else if options.balloon && template.huge_pages == HugePages::Huge2M {
        (
            "balloon",
            "cannot return reserved huge pages; turn it off".into(),
        )
    } else if let Some(conflict) = options.pc.conflict(
        template.firmware.is_some() && !has_bios,
        has_bios,
        template.boot.is_test_guest(),
    ) {
        ("hardware options", format!("conflict: {conflict}"))
    } else if options.pc.tpm && !has_tpm_state(template) {
        (
            "TPM",
            "needs a writable 1 MiB disk with the ID tpm-state; add one, or turn the TPM off"
                .into(),
        )
    } else {
        return Ok(());
    };
    Err(Refusal::invalid(field, problem))
}

pub(super) fn has_tpm_state(template: &GuestTemplate) -> bool {
    let mut disks = template.volumes.iter();
    disks.any(|disk| disk.id == godwit_proto::guest::DiskSpec::TPM_STATE && !disk.read_only)
}

pub(super) fn settings(settings: &Settings) -> Result<(), Refusal> {
    name("cluster name", &settings.meta.name)?;
    let values = Values::of(&api::Settings::new(settings, None));
    for Setting {
        name, title, kind, ..
    } in CLUSTER
    {
        let is_allowed = values.get(name).is_some_and(|value| kind.allows(value));
        if matches!(kind, Kind::Number { .. }) && !is_allowed {
            return Err(Refusal::invalid(
                *title,
                format!("must be {}", kind.expected()),
            ));
        }
    }
    if let Err(expected) = settings
        .address_range
        .parse::<godwit_proto::cluster::AddressRange>()
    {
        return Err(Refusal::invalid(
            "address range",
            format!("must be {expected}"),
        ));
    }
    // Every user can read the settings, so the URL must not have credentials.
    let mirror = &settings.image_mirror;
    let is_valid = matches!(mirror.split_once("://"), Some(("http" | "https", rest)) if (1..=500).contains(&rest.len()) && !rest.starts_with('/'))
        && mirror
            .chars()
            .all(|c| c.is_ascii_graphic() && !"@?#".contains(c));
    if !mirror.is_empty() && !is_valid {
        return Err(Refusal::invalid(
            "image mirror",
            "must be an https:// or http:// URL without credentials or a query, or empty",
        ));
    }
    if settings.lease.renew_ms > settings.lease.duration_ms / 2 {
        return Err(Refusal::invalid(
            "lease renewal",
            "interval must be between 100 ms and half the lease duration",
        ));
    }
    Ok(())
}

/// The beginning of an untrusted text, for error messages.
fn quote(text: &str) -> String {
    text.chars().take(80).collect()
}

/// Turns any text into one that [`text`] accepts.
pub(super) fn printable(text: &str) -> String {
    text[..text.floor_char_boundary(limits::MAX_TEXT_BYTES)].replace(char::is_control, " ")
}
