//! The settings of a VM. `docs/CONTRIBUTING.md` explains how to add one.

use std::ops::RangeInclusive;

use super::Effect::{HotPlug, NextStart, Stopped};
use super::Kind::{Failover, Labels, Order, Switch, Text};
use super::Role::{Member, Operator};
use super::Unit::{Bytes, BytesPerSecond, Count, Thousandths};
use super::field::Field;
use super::kind::{choice, number, one_of};
use super::{GuestConfig, Kind, Setting};
use crate::cluster::{ResourceLimits, limits};
use crate::device::Queues;

/// The declaration of a VM setting, and where it is stored.
#[derive(Clone, Copy, Debug)]
pub struct VmSetting(
    pub Setting,
    pub(super) fn(&mut GuestConfig) -> &mut dyn Field,
);

const MAX_VCPUS: u64 = limits::MAX_GUEST_VCPUS as u64;
const MIN_MEMORY: u64 = *limits::GUEST_MEMORY_BYTES.start();
const MAX_MEMORY: u64 = *limits::GUEST_MEMORY_BYTES.end();
const CPU_PERMILLE: RangeInclusive<u32> = ResourceLimits::CPU_PERMILLE;
const BANDWIDTH: Kind = number(
    BytesPerSecond,
    *ResourceLimits::BYTES_PER_SECOND.start(),
    *ResourceLimits::BYTES_PER_SECOND.end(),
    "no limit",
);

const GENERAL: Setting = Setting {
    group: "General",
    ..Setting::BASE
};
const SIZE: Setting = Setting {
    group: "CPU and memory",
    effect: HotPlug,
    ..Setting::BASE
};
const BOOT: Setting = Setting {
    group: "Boot",
    effect: NextStart,
    ..Setting::BASE
};
const DEVICES: Setting = Setting {
    group: "Devices",
    ..BOOT
};
// The node selector of a copy may stand in for a rule that keeps its data off untrusted nodes (ACC-32).
const PLACEMENT: Setting = Setting {
    group: "Placement",
    role: Operator,
    ..Setting::BASE
};
const NETWORK: Setting = Setting {
    group: "Network",
    level: 5,
    ..Setting::BASE
};
const LIMITS: Setting = Setting {
    group: "Limits",
    ..PLACEMENT
};

/// All settings of a VM, in the order in which they are listed.
#[rustfmt::skip]
pub const VM: &[VmSetting] = &[
    VmSetting(Setting {
        name: "description", option: "description", title: "Description",
        help: "A note about the VM, such as its purpose and its owner",
        kind: Text, level: 5, ..GENERAL
    }, |vm| &mut vm.details.description),
    VmSetting(Setting {
        name: "labels", option: "label", title: "Labels",
        help: "Labels, by which placement rules, security groups and backup schedules select the VM",
        kind: Labels, ..GENERAL
    }, |vm| &mut vm.labels),
    VmSetting(Setting {
        name: "delete_protection", option: "protect", title: "Delete protection",
        help: "Whether the VM is protected against deletion",
        kind: Switch, default: "off", ..GENERAL
    }, |vm| &mut vm.is_protected),
    VmSetting(Setting {
        name: "vcpus", option: "vcpus", title: "vCPUs",
        help: "Number of vCPUs",
        kind: number(Count, 1, MAX_VCPUS, ""), default: "1", ..SIZE
    }, |vm| &mut vm.template.vcpus),
    VmSetting(Setting {
        name: "memory_bytes", option: "memory", title: "Memory",
        help: "Memory size",
        kind: number(Bytes, MIN_MEMORY, MAX_MEMORY, ""), default: "512M", ..SIZE
    }, |vm| &mut vm.template.memory_bytes),
    VmSetting(Setting {
        name: "hardware.min_memory_bytes", option: "min-memory", title: "Minimum memory",
        help: "Size to which a node that is short of memory may shrink the VM",
        kind: number(Bytes, MIN_MEMORY, MAX_MEMORY, "none"), default: "0", ..SIZE
    }, |vm| &mut vm.template.hardware.min_memory_bytes),
    VmSetting(Setting {
        name: "hardware.max_vcpus", option: "max-vcpus", title: "Maximum vCPUs",
        help: "Most vCPUs without a restart. By default, four times the number at the VM's start",
        kind: number(Count, 1, MAX_VCPUS, "auto"), default: "0", effect: NextStart, ..SIZE
    }, |vm| &mut vm.template.hardware.max_vcpus),
    VmSetting(Setting {
        name: "hardware.max_memory_bytes", option: "max-memory", title: "Maximum memory",
        help: "Most memory without a restart. By default, four times the size at the VM's start, but at most 32 GiB more",
        kind: number(Bytes, MIN_MEMORY, MAX_MEMORY, "auto"), default: "0", effect: NextStart, ..SIZE
    }, |vm| &mut vm.template.hardware.max_memory_bytes),
    VmSetting(Setting {
        name: "cpu", option: "cpu", title: "CPU model",
        help: "CPU features presented to the guest",
        kind: one_of(&[
            choice("cluster", "The features that the VM's node shares with compatible nodes"),
            choice("host", "All features of the node where the VM starts"),
            choice("x86-64-v2", "Level 2 of the x86-64 psABI"),
            choice("x86-64-v3", "Level 3 of the x86-64 psABI"),
            choice("x86-64-v4", "Level 4 of the x86-64 psABI"),
        ]),
        default: "cluster", effect: NextStart, ..SIZE
    }, |vm| &mut vm.template.cpu),
    VmSetting(Setting {
        name: "huge_pages", option: "huge-pages", title: "Huge pages",
        help: "Type of host pages backing guest memory",
        kind: one_of(&[
            choice("none", "4 KiB pages"),
            choice("transparent", "Transparent huge pages, where the host provides them"),
            choice("2m", "2 MiB pages from the host's reserved pool"),
        ]),
        default: "transparent", effect: NextStart, ..SIZE
    }, |vm| &mut vm.template.huge_pages),
    VmSetting(Setting {
        name: "firmware", option: "firmware", title: "Firmware",
        help: "Boot from the disks with firmware instead of a kernel: `auto` for the node's UEFI, `bios` for its SeaBIOS, or a UEFI file at the same path on every node. Empty for none",
        kind: Text, level: 5, ..BOOT
    }, |vm| &mut vm.template.firmware),
    VmSetting(Setting {
        name: "boot_order", option: "boot-order", title: "Boot order",
        help: "IDs of the disks that come first, such as disk1,disk0",
        kind: Order, effect: Stopped, ..BOOT
    }, |vm| &mut vm.template.volumes),
    VmSetting(Setting {
        name: "boot.kernel", option: "kernel", title: "Kernel",
        help: "An ELF or bzImage at the same path on every node, or `disk` for the OS on the first disk. If empty, the VM boots the OS on its disks, or else the test guest",
        kind: Text, ..BOOT
    }, |vm| &mut vm.template.boot.kernel),
    VmSetting(Setting {
        name: "boot.initrd", option: "initrd", title: "Initrd",
        help: "Initrd for the kernel, at the same path on every node",
        kind: Text, ..BOOT
    }, |vm| &mut vm.template.boot.initrd),
    VmSetting(Setting {
        name: "boot.cmdline", option: "cmdline", title: "Kernel command line",
        help: "Kernel command line, or options for the test guest",
        kind: Text, ..BOOT
    }, |vm| &mut vm.template.boot.cmdline),
    VmSetting(Setting {
        name: "pc.secure_boot", option: "secure-boot", title: "Secure Boot",
        help: "Whether the UEFI firmware boots only signed software",
        kind: Switch, default: "off", level: 4, ..BOOT
    }, |vm| &mut vm.template.hardware.pc.secure_boot),
    VmSetting(Setting {
        name: "pc.machine", option: "machine", title: "Machine type",
        help: "Machine type",
        kind: one_of(&[
            choice("minimal", "The default without firmware"),
            choice("pc", "The default with the node's firmware. Adds an RTC, a PS/2 mouse, legacy interrupts and, with a BIOS, a VGA adapter"),
        ]),
        level: 4, ..DEVICES
    }, |vm| &mut vm.template.hardware.pc.machine),
    VmSetting(Setting {
        name: "hardware.hot_plug", option: "hot-plug", title: "Hot plug",
        help: "Whether disks, NICs, vCPUs and memory can be added and removed while the VM runs",
        kind: Switch, default: "on", ..DEVICES
    }, |vm| &mut vm.template.hardware.hot_plug),
    VmSetting(Setting {
        name: "hardware.balloon", option: "balloon", title: "Balloon",
        help: "Whether the guest returns free memory to its host through a virtio balloon. Not with reserved huge pages",
        kind: Switch, default: "on", ..DEVICES
    }, |vm| &mut vm.template.hardware.balloon),
    VmSetting(Setting {
        name: "hardware.watchdog", option: "watchdog", title: "Watchdog",
        help: "Whether the VM has a watchdog, which the guest can start, and reports kernel panics",
        kind: Switch, default: "on", ..DEVICES
    }, |vm| &mut vm.template.hardware.watchdog),
    VmSetting(Setting {
        name: "guest_agent", option: "guest-agent", title: "Guest agent",
        help: "Whether the VM has a channel for qemu-guest-agent",
        kind: Switch, default: "off", ..DEVICES
    }, |vm| &mut vm.template.guest_agent),
    VmSetting(Setting {
        name: "rng", option: "rng", title: "Entropy device",
        help: "Whether the VM has a virtio entropy device",
        kind: Switch, default: "on", ..DEVICES
    }, |vm| &mut vm.template.rng),
    VmSetting(Setting {
        name: "queues", option: "queues", title: "Queues",
        help: "Queues per disk and queue pairs per NIC. By default, one per vCPU, up to 8",
        kind: number(Count, 1, Queues::MAX as u64, "auto"), default: "auto", ..DEVICES
    }, |vm| &mut vm.template.queues),
    VmSetting(Setting {
        name: "pc.tpm", option: "tpm", title: "TPM",
        help: "Whether the VM has a TPM 2.0 (swtpm package). Its state is on the disk tpm-state",
        kind: Switch, default: "off", level: 4, ..DEVICES
    }, |vm| &mut vm.template.hardware.pc.tpm),
    VmSetting(Setting {
        name: "pc.rtc", option: "rtc", title: "RTC",
        help: "The time that the RTC shows at a start",
        kind: one_of(&[
            choice("utc", "UTC"),
            choice("local", "The host's local time"),
        ]),
        default: "utc", level: 4, ..DEVICES
    }, |vm| &mut vm.template.hardware.pc.rtc),
    VmSetting(Setting {
        name: "pc.hyperv", option: "hyperv", title: "Hyper-V enlightenments",
        help: "Whether the guest can use Hyper-V enlightenments (experimental, not tested with Windows)",
        kind: Switch, default: "off", level: 4, ..DEVICES
    }, |vm| &mut vm.template.hardware.pc.hyperv),
    VmSetting(Setting {
        name: "hardware.uuid", option: "uuid", title: "UUID",
        help: "System UUID that the guest sees. By default, the VM's ID",
        kind: Text, ..DEVICES
    }, |vm| &mut vm.template.hardware.uuid),
    VmSetting(Setting {
        name: "address", option: "address", title: "LAN address",
        help: "An IPv4 address of the hosts' LAN that leads to the VM's first NAT NIC, and follows it to any node",
        kind: Text, ..NETWORK
    }, |vm| &mut vm.details.address),
    VmSetting(Setting {
        name: "ports", option: "ports", title: "Published ports",
        help: "Host ports that are forwarded to the VM's first NAT NIC, separated by commas: `[HOST:]PORT[-LAST][:GUEST-PORT][/udp]`. HOST is one address, `[::]` for IPv6, or `nodes` for every node",
        kind: Text, role: Operator, ..NETWORK
    }, |vm| &mut vm.details.ports),

    VmSetting(Setting {
        name: "failover", option: "failover", title: "Failover",
        help: "High availability (HA) policy: whether the VM restarts on another node if its node fails. Higher priorities, 0 to 255, restart first",
        kind: Failover, default: "never", role: Member, ..PLACEMENT
    }, |vm| &mut vm.failover),
    VmSetting(Setting {
        name: "standby", option: "standby", title: "Standby",
        help: "Whether another node continues the VM with its memory and connections, instead of restarting it. Requires failover",
        kind: Switch, default: "off", role: Member, level: 4, ..PLACEMENT
    }, |vm| &mut vm.tuning.wants_standby),
    VmSetting(Setting {
        name: "node_selector", option: "node-selector", title: "Node selector",
        help: "Labels that a node must have for the VM to start on it or migrate to it",
        kind: Labels, level: 5, ..PLACEMENT
    }, |vm| &mut vm.template.node_selector),
    VmSetting(Setting {
        name: "tuning.pinned", option: "pin", title: "Pinning",
        help: "Whether rebalancing must leave the VM on its node",
        kind: Switch, default: "off", ..PLACEMENT
    }, |vm| &mut vm.tuning.pinned),
    VmSetting(Setting {
        name: "tuning.start_priority", option: "start-priority", title: "Start priority",
        help: "Order after a cold start; higher priorities start first. By default, the failover priority",
        kind: number(Count, 0, 255, ""), ..PLACEMENT
    }, |vm| &mut vm.tuning.start_priority),
    VmSetting(Setting {
        name: "tuning.cpu_weight", option: "cpu-weight", title: "CPU weight",
        help: "Share of contended CPUs relative to other VMs, which have 100 by default",
        kind: number(Count, 1, *ResourceLimits::CPU_WEIGHTS.end() as u64, "the default"), default: "0", ..LIMITS
    }, |vm| &mut vm.tuning.limits.cpu_weight),
    VmSetting(Setting {
        name: "tuning.cpu_limit_permille", option: "cpu-limit", title: "CPU limit",
        help: "Maximum CPU time, in CPUs",
        kind: number(Thousandths, *CPU_PERMILLE.start() as u64, *CPU_PERMILLE.end() as u64, "no limit"), default: "0", ..LIMITS
    }, |vm| &mut vm.tuning.limits.cpu_permille),
    VmSetting(Setting {
        name: "tuning.disk_bytes_per_second", option: "disk-limit", title: "Disk limit",
        help: "Maximum rate of reads plus writes, over all disks",
        kind: BANDWIDTH, default: "0", ..LIMITS
    }, |vm| &mut vm.tuning.limits.disk_bytes_per_second),
    VmSetting(Setting {
        name: "tuning.disk_iops", option: "disk-iops", title: "IOPS limit",
        help: "Maximum requests per second, over all disks",
        kind: number(Count, *ResourceLimits::IOPS.start(), *ResourceLimits::IOPS.end(), "no limit"), default: "0", ..LIMITS
    }, |vm| &mut vm.tuning.limits.disk_iops),
    VmSetting(Setting {
        name: "tuning.network_bytes_per_second", option: "net-limit", title: "Network limit",
        help: "Maximum rate in each direction, over all NICs",
        kind: BANDWIDTH, default: "0", ..LIMITS
    }, |vm| &mut vm.tuning.limits.network_bytes_per_second),
];
