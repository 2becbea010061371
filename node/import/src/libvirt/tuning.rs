//! The CPU model and the limits of a libvirt domain.

use crate::vm::Vm;
use crate::xml::Element;

/// The scheduler's period for a quota without one, in microseconds (cgroup-v2.rst, `cpu.max`).
const DEFAULT_PERIOD: f64 = 100_000.0;

pub(super) fn cpu(vm: &mut Vm, cpu: Element<'_>) {
    if !["host-passthrough", "maximum"].contains(&&*cpu.keyword("mode")) {
        return vm.minor(
            cpu.label(),
            "CPU model and topology; the VM gets the cluster's model",
        );
    }
    vm.set(cpu.label(), "cpu", "host");
    for child in cpu.children() {
        vm.minor(&format!("cpu/{}", child.label()), "CPU option");
    }
}

/// A quota is for each vCPU, and a global quota for the VM. A negative one means no limit.
pub(super) fn cpu_time(vm: &mut Vm, tuning: Element<'_>) {
    let number = |name| {
        tuning
            .child_text(name)?
            .parse::<f64>()
            .ok()
            .filter(|number| *number > 0.0)
    };
    let cpus = |quota, period| Some(number(quota)? / number(period).unwrap_or(DEFAULT_PERIOD));
    let limits = [
        cpus("quota", "period").map(|each| each * f64::from(vm.vcpus)),
        cpus("global_quota", "global_period"),
    ];
    if let Some(limit) = limits.into_iter().flatten().reduce(f64::min) {
        vm.set(tuning.label(), "cpu-limit", limit);
    }
    for child in tuning.children() {
        let item = format!("cputune/{}", child.label());
        match &*child.name() {
            "quota" | "period" | "global_quota" | "global_period" => {}
            "shares" => vm.minor(
                &item,
                "its scale depends on the source's host; see `godwit vm set --cpu-weight`",
            ),
            _ => vm.minor(&item, "host tuning"),
        }
    }
}

pub(super) fn memory_backing(vm: &mut Vm, backing: Element<'_>) {
    for child in backing.children() {
        let item = format!("memoryBacking/{}", child.label());
        if child.name() != "hugepages" {
            vm.minor(&item, "host tuning");
            continue;
        }
        vm.set(&item, "huge-pages", "2m");
        if child
            .all("page")
            .any(|page| super::bytes(page, &page.keyword("size")).ok() != Some(2 << 20))
        {
            vm.minor(&item, "page sizes other than 2 MiB");
        }
    }
}

pub(super) fn disk(vm: &mut Vm, item: &str, tuning: Element<'_>) {
    for child in tuning.children() {
        match (&*child.name(), &*child.text()) {
            ("total_bytes_sec", count) => vm.limit(item, "disk-limit", count, 1),
            ("total_iops_sec", count) => vm.limit(item, "disk-iops", count, 1),
            (_, "0") => {}
            _ => vm.minor(&format!("{item}/{}", child.label()), Vm::OTHER_IO_LIMIT),
        }
    }
}

/// Godwit has one limit for both directions. libvirt's unit is KiB/s.
pub(super) fn nic(vm: &mut Vm, item: &str, bandwidth: Element<'_>) {
    let average = |direction| bandwidth.child_attribute(direction, "average");
    match average("inbound").filter(|rate| Some(*rate) == average("outbound")) {
        Some(rate) => vm.limit(item, "net-limit", rate, 1 << 10),
        None => vm.minor(
            item,
            "different limits for the two directions; see `godwit vm set --net-limit`",
        ),
    }
    let has_burst = |direction: Element<'_>| {
        ["peak", "burst", "floor"]
            .iter()
            .any(|name| direction.attribute(name).is_some())
    };
    if bandwidth.children().any(has_burst) {
        vm.minor(item, "peak, burst and guaranteed rates");
    }
}
