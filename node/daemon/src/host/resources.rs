//! The resources of this host: memory, processors, load.

use std::fs;
use std::sync::OnceLock;
use std::thread;

use godwit_proto::api::NodeUsage;
use godwit_proto::cluster::{Capacity, FeatureLevel, HostTsc, NodeCpu};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::cpu::{cpu_details, node_cpu};
use godwit_vmm::guest::GuestError;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice, ProcessorError};

/// The least memory that is reserved for the host's own programs, in bytes.
const LEAST_RESERVED: u64 = 512 << 20;
/// The reserved part of the host's memory: one in this many.
const RESERVED_PART: u64 = 20;

/// Returns the host's memory and processors. A twentieth of the memory, and at least 512 MiB, is
/// reserved for the host.
///
/// # Errors
/// The kernel does not report them.
pub(crate) fn capacity() -> Result<Capacity, CodedError> {
    let text = fs::read_to_string("/proc/meminfo")
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    let memory_bytes = memory_of(&text, "MemTotal:")
        .ok_or_else(|| CodedError::new(ErrorCode::Other, "MemTotal not found in /proc/meminfo"))?;
    let cpus = thread::available_parallelism()
        .map_err(|error| CodedError::from_error(ErrorCode::Other, &error))?;
    Ok(Capacity {
        memory_bytes,
        reserved_bytes: reserved(memory_bytes),
        cpus: u32::try_from(cpus.get()).unwrap_or(u32::MAX),
    })
}

/// The part of so many bytes of memory that is the host's own.
#[must_use]
pub fn reserved(memory_bytes: u64) -> u64 {
    (memory_bytes / RESERVED_PART).max(LEAST_RESERVED)
}

/// Returns the load of the host, or `None` if the kernel does not report it.
pub(crate) fn usage() -> Option<NodeUsage> {
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    let load: f64 = load.split(' ').next()?.parse().ok()?;
    let memory = fs::read_to_string("/proc/meminfo").ok()?;
    Some(NodeUsage {
        load_permille: (load * 1000.0).round() as u32,
        available_bytes: memory_of(&memory, "MemAvailable:")?,
        boot_id: boot_id(),
        ..NodeUsage::default()
    })
}

/// Nodes that share a kernel, such as containers, can be given their own boot IDs.
fn boot_id() -> Option<String> {
    let id = std::env::var("GODWIT_BOOT_ID")
        .or_else(|_| fs::read_to_string("/proc/sys/kernel/random/boot_id"));
    Some(id.ok()?.trim().into())
}

/// The value of a line of `/proc/meminfo`, in bytes.
#[must_use]
pub fn memory_of(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find(|line| line.starts_with(name))?;
    let kilobytes = line.split_whitespace().nth(1)?.parse::<u64>().ok()?;
    Some(kilobytes * 1024)
}

/// Returns the CPU features that this host can offer to guests, as far as a cluster at `level` can store them.
///
/// # Errors
/// This host cannot run guests on such a processor, or the CPU's vendor is not supported.
pub(crate) fn cpu(processor: ProcessorChoice, level: FeatureLevel) -> Result<NodeCpu, CodedError> {
    let unusable = |error: ProcessorError| GuestError::from(error).coded();
    let hypervisor = Hypervisor::open(processor).map_err(unusable)?;
    let host = hypervisor.host_cpu().map_err(unusable)?;
    let mut cpu = node_cpu(&host, hypervisor.node_processor()).map_err(|error| {
        CodedError::from_error(ErrorCode::CpuIncompatible, &error)
            .with_fix("use a host with an Intel, AMD or Hygon CPU")
    })?;
    cpu.pc.tpm = level >= FeatureLevel::OPERATIONS && godwit_vmm::tpm::is_available();
    if level >= FeatureLevel::COMMITTED {
        cpu.details = Some(cpu_details(&host, tsc(&hypervisor).map_err(unusable)?));
    }
    // Tests start hundreds of daemons that have no use for it, and the first probe decompresses the firmware.
    cpu.pc.secure_boot = level >= FeatureLevel::OPERATIONS
        && std::env::var_os("GODWIT_TEST_NO_SECURE_BOOT").is_none()
        && godwit_system::firmware::installed()
            .is_ok_and(|code| godwit_vmm::secure_boot::probe(&code).is_ok());
    cpu.pc.hyperv = level >= FeatureLevel::OPERATIONS && hypervisor.check_hyperv().is_ok();
    Ok(cpu)
}

/// KVM is asked only once, because that takes a temporary VM.
fn tsc(hypervisor: &Hypervisor) -> Result<HostTsc, ProcessorError> {
    static OF_KVM: OnceLock<HostTsc> = OnceLock::new();
    match (hypervisor, OF_KVM.get()) {
        (Hypervisor::Kvm(_), Some(tsc)) => Ok(*tsc),
        (Hypervisor::Kvm(_), None) => hypervisor.tsc().map(|tsc| *OF_KVM.get_or_init(|| tsc)),
        (Hypervisor::Software { .. }, _) => hypervisor.tsc(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_details_are_reported_only_when_every_member_can_read_them() {
        let details = |level| cpu(ProcessorChoice::Software, level).unwrap().details;
        assert!(details(FeatureLevel::IMAGES).is_none());
        assert!(details(FeatureLevel::COMMITTED).is_some());
    }

    #[test]
    fn memory_is_what_the_kernel_says() {
        let text = "MemTotal:       24689764 kB\nMemFree:        1 kB\n";
        assert_eq!(memory_of(text, "MemTotal:"), Some(24_689_764 * 1024));
        assert_eq!(memory_of(text, "MemAvailable:"), None);
        let capacity = capacity().unwrap();
        assert!(capacity.reserved_bytes < capacity.memory_bytes && capacity.cpus > 0);
        let used = usage().unwrap();
        assert!((1..capacity.memory_bytes).contains(&used.available_bytes));
    }
}
