//! Checks whether a guest that a source offers fits this host. All reasons against it are reported
//! together, before anything is built.

use std::fs;
use std::path::{Path, PathBuf};

use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::guest::{GuestSpec, HugePages};
use godwit_proto::migrate::{Mode, Offer, OfferedDevice};
use godwit_vmm::cpu::HostCpu;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};

/// The most control groups above this process whose limits are checked.
const MAX_GROUPS: usize = 32;

/// The reasons why this host cannot take the guest of `offer`, which has this `spec` here; empty if
/// it can.
pub(super) fn reasons(
    offer: &Offer,
    spec: &GuestSpec,
    overcommit: bool,
    processor: ProcessorChoice,
) -> Vec<CodedError> {
    // A guest that stays on this host already has its memory.
    let memory = match overcommit || offer.mode == Mode::Local {
        true => Ok(()),
        false => check_memory(spec, free_bytes()),
    };
    let checks = [
        check_cpu(offer, processor),
        check_hyperv(spec.hardware.pc.hyperv, processor),
        check_tsc(offer.tsc_khz, too_fast_tsc_khz(offer, processor)),
        check_devices(offer, spec),
        memory,
    ];
    checks.into_iter().filter_map(Result::err).collect()
}

/// Checks that this host's CPU has all features that the guest has seen.
fn check_cpu(offer: &Offer, processor: ProcessorChoice) -> Result<(), CodedError> {
    let invalid =
        |error: &dyn std::error::Error| CodedError::from_error(ErrorCode::CpuIncompatible, error);
    let hypervisor = Hypervisor::open(processor)
        .map_err(|error| CodedError::from_error(ErrorCode::KvmUnavailable, &error))?;
    let here = hypervisor
        .host_cpu()
        .map_err(|error| CodedError::from_error(ErrorCode::KvmUnavailable, &error))?;
    let seen = HostCpu::new(offer.cpuid.iter().copied(), false)
        .with_arch_capabilities(offer.arch_capabilities);
    let missing = seen.missing_in(&here).map_err(|error| invalid(&error))?;
    if missing.is_empty() {
        return Ok(());
    }
    let text = format!("this host's CPU does not support {}", missing.join(", "));
    Err(CodedError::new(ErrorCode::CpuIncompatible, text)
        .with_fix("start the VM with a CPU profile that both hosts support"))
}

/// Checks that this host supports Hyper-V enlightenments. [`check_cpu`] reports a processor that cannot be opened.
fn check_hyperv(is_needed: bool, processor: ProcessorChoice) -> Result<(), CodedError> {
    let Some(Ok(hypervisor)) = is_needed.then(|| Hypervisor::open(processor)) else {
        return Ok(());
    };
    hypervisor
        .check_hyperv()
        .map_err(|error| CodedError::from_error(ErrorCode::CpuIncompatible, &error))
}

/// The frequency of this host's TSC, if it is too fast for the guest. [`check_cpu`] reports a processor that cannot be
/// opened.
fn too_fast_tsc_khz(offer: &Offer, processor: ProcessorChoice) -> Option<u32> {
    if offer.mode == Mode::Local {
        return None;
    }
    let hypervisor = Hypervisor::open(processor).ok()?;
    hypervisor.too_fast_tsc_khz(offer.tsc_khz)
}

/// Refuses a guest whose TSC frequency could not be restored at the handover.
fn check_tsc(guest_khz: u32, too_fast_khz: Option<u32>) -> Result<(), CodedError> {
    let Some(here_khz) = too_fast_khz else {
        return Ok(());
    };
    let text = format!(
        "this host's TSC runs at {here_khz} kHz and cannot be scaled down to the VM's {guest_khz} kHz"
    );
    Err(CodedError::new(ErrorCode::CpuIncompatible, text)
        .with_fix("choose a host with TSC scaling, or stop the VM and start it on this host"))
}

/// Checks that this build gives the guest the devices that it has at its source.
fn check_devices(offer: &Offer, spec: &GuestSpec) -> Result<(), CodedError> {
    let here = devices(spec)?;
    if offer.devices == here {
        return Ok(());
    }
    let differing = offer.devices.iter().filter(|device| !here.contains(device));
    let differing: Vec<_> = differing
        .map(|device| {
            format!(
                "{:?} (virtio type {}) in slot {}",
                device.id, device.device_type, device.slot
            )
        })
        .collect();
    let text = match differing.is_empty() {
        true => "this version would add devices that the VM does not have".into(),
        false => format!(
            "this version cannot provide device {}",
            differing.join(", ")
        ),
    };
    Err(CodedError::new(ErrorCode::DeviceIncompatible, text)
        .with_fix("use the same version of godwit on both hosts"))
}

/// The devices of `spec`, as an offer lists them.
pub(super) fn devices(spec: &GuestSpec) -> Result<Vec<OfferedDevice>, CodedError> {
    match spec.devices() {
        Ok(devices) => Ok(devices.iter().map(Into::into).collect()),
        Err(error) => Err(CodedError::from_error(ErrorCode::ConfigInvalid, &error)),
    }
}

/// Checks that there is room for all of the guest's memory. None of it is in use yet, and without
/// room the kernel would later kill a guest of this host. An unknown limit does not count. Huge
/// pages are reserved when the guest is built.
fn check_memory(spec: &GuestSpec, free: Option<u64>) -> Result<(), CodedError> {
    let needed = spec.memory.size_bytes;
    match free {
        Some(free) if free < needed && spec.memory.huge_pages != HugePages::Huge2M => {
            let text = format!(
                "the VM needs {} MiB of memory, but this host has only {} MiB free",
                needed >> 20,
                free >> 20
            );
            Err(CodedError::new(ErrorCode::Memory, text).with_fix(
                "free up memory, raise the memory limit, or use `godwit receive --overcommit`",
            ))
        }
        _ => Ok(()),
    }
}

/// Bytes that this process can still allocate.
fn free_bytes() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let host = free_of_host(&read(Path::new("/proc/meminfo"))?)?;
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = groups_of(&groups).into_iter().filter_map(|group| {
        let number = |name| read(&group.dir.join(name))?.trim().parse::<u64>().ok();
        let limit = number(group.limit)?;
        let cache = inactive_file(&read(&group.dir.join("memory.stat"))?).unwrap_or(0);
        Some(limit.saturating_sub(number(group.usage)?.saturating_sub(cache)))
    });
    limits.chain([host]).min()
}

/// Free memory and swap of the host, from `/proc/meminfo` (proc(5)).
fn free_of_host(meminfo: &str) -> Option<u64> {
    let kib = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()
    };
    let available = kib("MemAvailable:")?;
    Some((available + kib("SwapFree:").unwrap_or(0)) << 10)
}

/// A control group and the names of its files.
#[derive(Debug, PartialEq, Eq)]
struct Group {
    dir: PathBuf,
    limit: &'static str,
    usage: &'static str,
}

/// The control groups that limit the memory of a process with this `/proc/self/cgroup`, in versions
/// 2 and 1 (cgroups(7)). Groups that are mounted elsewhere are not found and count as unlimited.
fn groups_of(text: &str) -> Vec<Group> {
    let mut groups = Vec::new();
    for line in text.lines() {
        let mut fields = line.splitn(3, ':');
        let (Some(_), Some(controllers), Some(path)) =
            (fields.next(), fields.next(), fields.next())
        else {
            continue;
        };
        let (root, limit, usage) = match controllers {
            "" => ("/sys/fs/cgroup", "memory.max", "memory.current"),
            _ if controllers.split(',').any(|name| name == "memory") => (
                "/sys/fs/cgroup/memory",
                "memory.limit_in_bytes",
                "memory.usage_in_bytes",
            ),
            _ => continue,
        };
        let own = Path::new(path.trim_start_matches('/'));
        groups.extend(own.ancestors().take(MAX_GROUPS).map(|dir| Group {
            dir: Path::new(root).join(dir),
            limit,
            usage,
        }));
    }
    groups
}

/// The part of a group's page cache that the kernel can drop, from its `memory.stat`. In version 1
/// the sum with the groups below has another name.
fn inactive_file(stat: &str) -> Option<u64> {
    let value = |name: &str| {
        let line = stat.lines().find_map(|line| line.strip_prefix(name))?;
        line.trim().parse().ok()
    };
    value("total_inactive_file ").or_else(|| value("inactive_file "))
}

#[cfg(test)]
mod tests {

    use super::*;

    fn spec(memory_mib: u64) -> GuestSpec {
        GuestSpec::new("guest", memory_mib << 20)
    }

    #[test]
    fn a_target_without_hyperv_rejects_only_vms_that_need_it() {
        assert!(check_hyperv(false, ProcessorChoice::Software).is_ok());
        let error = check_hyperv(true, ProcessorChoice::Software).unwrap_err();
        assert!(error.to_string().contains("--hyperv off"), "{error}");
    }

    #[test]
    fn a_guest_is_refused_when_less_is_free_than_it_has() {
        assert!(check_memory(&spec(512), Some(512 << 20)).is_ok());
        assert!(check_memory(&spec(512), None).is_ok());
        let error = check_memory(&spec(512), Some((512 << 20) - 1)).unwrap_err();
        assert_eq!(error.code(), ErrorCode::Memory);
        assert!(error.message.contains("512 MiB"), "{error}");
        let mut reserved = spec(512);
        reserved.memory.huge_pages = HugePages::Huge2M;
        assert!(check_memory(&reserved, Some(0)).is_ok());
    }

    #[test]
    fn a_tsc_that_is_too_fast_is_refused_with_both_frequencies() {
        assert!(check_tsc(2_400_000, None).is_ok());
        let error = check_tsc(2_400_000, Some(3_600_000)).unwrap_err();
        assert_eq!(error.code(), ErrorCode::CpuIncompatible);
        for khz in ["2400000 kHz", "3600000 kHz"] {
            assert!(error.message.contains(khz), "{error}");
        }
        let emulator = Hypervisor::open(ProcessorChoice::Software).unwrap();
        assert_eq!(emulator.too_fast_tsc_khz(1), None);
    }

    #[test]
    fn what_the_host_has_free_is_what_is_available_and_swap() {
        let meminfo = "MemTotal: 100 kB\nMemFree: 1 kB\nMemAvailable:    40 kB\nSwapFree:  2 kB\n";
        assert_eq!(free_of_host(meminfo), Some(42 << 10));
        assert_eq!(free_of_host("MemTotal: 100 kB\n"), None);
        assert_eq!(free_of_host("MemAvailable: many kB\n"), None);
    }

    #[test]
    fn every_group_above_a_process_bounds_it() {
        let dirs = |text: &str| -> Vec<PathBuf> {
            groups_of(text).into_iter().map(|group| group.dir).collect()
        };
        let expected = ["a/b", "a", ""].map(|dir| Path::new("/sys/fs/cgroup").join(dir));
        assert_eq!(dirs("0::/a/b\n"), expected);
        let expected = ["a", ""].map(|dir| Path::new("/sys/fs/cgroup/memory").join(dir));
        assert_eq!(dirs("5:cpu:/x\n4:memory:/a\n"), expected);
        assert!(dirs("nonsense\n1:name=systemd:/\n").is_empty());
        assert_eq!(inactive_file("cache 9\ninactive_file 7\n"), Some(7));
        let both = "inactive_file 7\ntotal_inactive_file 8\n";
        assert_eq!(inactive_file(both), Some(8));
    }

    #[test]
    fn a_free_amount_is_found_on_this_host() {
        assert!(free_bytes().is_some_and(|bytes| bytes > 0));
    }
}
