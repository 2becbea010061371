//! KVM and the processors.

use std::num::NonZero;
use std::path::Path;
use std::thread;

use godwit_proto::cluster::{HostTsc, NodeCpu};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_vmm::cpu::node_cpu;
use godwit_vmm::guest::GuestError;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice, ProcessorError};

use super::finding::Finding;
use super::host::Host;

const DEVICE: &str = "/dev/kvm";

pub(crate) fn look(host: &Host) -> Vec<Finding> {
    let coded = |error: ProcessorError| GuestError::from(error).coded();
    let opened = Hypervisor::open(ProcessorChoice::Kvm).map_err(coded);
    let flags = Flags::of(&host.read("proc/cpuinfo").unwrap_or_default());
    let has_device = Path::new(DEVICE).exists();
    let found = kvm(opened.as_ref().err(), has_device, flags);
    let tsc = opened
        .as_ref()
        .ok()
        .and_then(|kvm| kvm.tsc().ok())
        .and_then(tsc_scaling);
    let seen = opened.or_else(|_| Hypervisor::open(ProcessorChoice::Software).map_err(coded));
    let seen = seen.and_then(|hypervisor| {
        let host = hypervisor.host_cpu().map_err(coded)?;
        let cpu = node_cpu(&host, hypervisor.node_processor());
        cpu.map_err(|error| CodedError::from_error(ErrorCode::CpuIncompatible, &error))
    });
    let count = thread::available_parallelism().map_or(1, NonZero::get);
    [found, processors(count, seen)]
        .into_iter()
        .chain(tsc)
        .collect()
}

fn tsc_scaling(tsc: HostTsc) -> Option<Finding> {
    (tsc.min_khz != 0).then(|| {
        let text = format!(
            "{} kHz, without scaling: VMs from slower hosts cannot migrate here, and those from faster ones get an uneven TSC",
            tsc.khz
        );
        Finding::note("tsc", text).with_fix("use hosts with the same frequency, or restart such VMs on this host")
    })
}

/// What the kernel says of the processors that matters to KVM.
#[derive(Clone, Copy, Debug, Default)]
struct Flags {
    has_vmx: bool,
    has_svm: bool,
    /// This machine is a virtual one itself.
    is_guest: bool,
}

impl Flags {
    /// From `/proc/cpuinfo`, where all processors have the same.
    fn of(cpuinfo: &str) -> Self {
        let flags = cpuinfo.lines().find(|line| line.starts_with("flags"));
        let has = |name| flags.is_some_and(|line| line.split_whitespace().any(|flag| flag == name));
        Self {
            has_vmx: has("vmx"),
            has_svm: has("svm"),
            is_guest: has("hypervisor"),
        }
    }
}

fn kvm(error: Option<&CodedError>, has_device: bool, flags: Flags) -> Finding {
    match error {
        None if flags.is_guest => {
            let text = "nested virtualization: VMs run slower, and on some such hosts Linux guests do not boot";
            Finding::note("kvm", text)
                .with_fix("if a VM produces no output, try `--accel software` or another host")
        }
        None => Finding::ok("kvm", "VMs run on KVM"),
        Some(error) if has_device => {
            let finding = Finding::error("kvm", error.clone());
            match std::fs::File::open(DEVICE).err().map(|error| error.kind()) {
                Some(std::io::ErrorKind::PermissionDenied) => {
                    finding.with_fix("sudo usermod -aG kvm \"$USER\"    # then log in again")
                }
                _ => finding,
            }
        }
        Some(_) => {
            let text = "/dev/kvm not found: VMs use software emulation, which is much slower and less isolated";
            Finding::note("kvm", text).with_fix(match flags {
                Flags { has_vmx: true, .. } => "sudo modprobe kvm_intel",
                Flags { has_svm: true, .. } => "sudo modprobe kvm_amd",
                Flags { is_guest: true, .. } => {
                    "enable nested virtualization for this host in its hypervisor"
                }
                _ => "enable virtualization (VT-x or AMD-V) in the host's firmware settings",
            })
        }
    }
}

fn processors(count: usize, cpu: Result<NodeCpu, CodedError>) -> Finding {
    match cpu {
        Ok(cpu) => {
            let level = cpu.level.map_or("x86-64", |level| level.name());
            let vendor = cpu.features.vendor;
            let text = format!("{count} available; VMs see {level} ({vendor})");
            Finding::ok("processors", text)
        }
        Err(error) => Finding::error("processors", error)
            .with_fix("use a host with an Intel, AMD or Hygon CPU"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::State;

    const CPUINFO: &str = "processor\t: 0\nflags\t\t: fpu vmx sse\n\nprocessor\t: 1\n";

    #[test]
    fn a_machine_without_kvm_is_told_what_it_lacks() {
        let error = CodedError::new(ErrorCode::KvmUnavailable, "no KVM");
        for (cpuinfo, fix) in [
            (CPUINFO, "modprobe kvm_intel"),
            ("flags : svm hypervisor", "modprobe kvm_amd"),
            ("flags : sse hypervisor", "nested"),
            ("flags : vmxx", "firmware"),
            ("", "firmware"),
        ] {
            let found = kvm(Some(&error), false, Flags::of(cpuinfo));
            assert_eq!(found.state(), State::Note);
            assert!(format!("{found:?}").contains(fix), "{found:?}");
        }
        let refused = kvm(Some(&error), true, Flags::default());
        assert_eq!(
            (refused.state(), refused.code()),
            (State::Problem, Some(15))
        );
        assert_eq!(kvm(None, true, Flags::of(CPUINFO)).state(), State::Ok);
        let nested = Flags::of("flags : vmx hypervisor");
        assert_eq!(kvm(None, true, nested).state(), State::Note);
    }
}
