//! The versions and hardware that a bug report needs. Only named facts are read, so the report contains no secrets.

use godwit_proto::api::{Node, Usage};
use godwit_vmm::cpu::Baseline;
use godwit_vmm::processor::{Hypervisor, ProcessorChoice};

use crate::finding::Finding;
use crate::host::Host;

pub(super) fn host(host: &Host) -> Vec<Finding> {
    let kernel = host.read("proc/sys/kernel/osrelease").unwrap_or_default();
    let cpuinfo = host.read("proc/cpuinfo").unwrap_or_default();
    let value = |name| {
        let mut fields = cpuinfo.lines().filter_map(|line| line.split_once(':'));
        let found = fields.find(|(key, _)| key.trim() == name);
        found.map_or("unknown", |(_, value)| value.trim())
    };
    let text = format!(
        "Godwit {}, Linux {}, {}, microcode {}",
        godwit_system::version::current(),
        kernel.trim(),
        value("model name"),
        value("microcode")
    );
    let mut findings = vec![Finding::ok("host", text)];
    // The other checks report why KVM is not usable.
    let Ok(kvm) = Hypervisor::open(ProcessorChoice::Kvm) else {
        return findings;
    };
    if let Ok(cpu) = kvm.host_cpu()
        && let Ok(baseline) = Baseline::of(&[&cpu])
    {
        findings.push(Finding::ok("cpuid", baseline.to_string()));
    }
    if let Ok(tsc) = kvm.tsc() {
        let scaling = if tsc.min_khz == 0 { "with" } else { "without" };
        findings.push(Finding::ok(
            "tsc",
            format!("{} kHz, {scaling} scaling", tsc.khz),
        ));
    }
    findings
}

pub(super) fn node(node: &Node, usage: Option<&Usage>) -> Finding {
    let version = usage.and_then(|usage| usage.nodes.get(&node.id)?.version.as_deref());
    let text = format!(
        "{}: version {}, {}, {} {}",
        node.name,
        version.unwrap_or("unknown"),
        node.processor.name(),
        node.cpu_vendor,
        node.cpu_level.as_deref().unwrap_or("x86-64")
    );
    Finding::ok("inventory", text)
}
