//! The options for a VM's optional hardware and its delete protection, and how they are shown.

use clap::Args;
use godwit_proto::api::{Guest, Hardware, PendingChange, PendingStatus};
use godwit_system::size::{Size, bytes};

use crate::cli::common::args::parse_switch;
use crate::cli::common::pc_args::PcArgs;

/// The options that `vm create` and `vm set` share.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct HardwareArgs {
    /// Whether disks, NICs, vCPUs and memory can be added and removed while the VM runs [default: on]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    hot_plug: Option<bool>,
    /// Most vCPUs without a restart; 0 for the default [default: four times the number at the VM's start]
    #[arg(long, value_name = "N")]
    max_vcpus: Option<u32>,
    /// Most memory without a restart; 0 for the default [default: four times the size at the VM's start, but at most 32G more]
    #[arg(long, value_name = "SIZE")]
    max_memory: Option<Size>,
    /// Whether the guest returns free memory to its host through a virtio balloon [default: on, except with reserved huge pages]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    balloon: Option<bool>,
    /// Size to which a node that is short of memory may shrink the VM; 0 if it may not [default: 0]
    #[arg(long, value_name = "SIZE")]
    min_memory: Option<Size>,
    /// Whether the VM has a watchdog, which the guest can start, and reports kernel panics [default: on]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    watchdog: Option<bool>,
    #[command(flatten)]
    pc: PcArgs,
    /// Whether the VM is protected against deletion [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    pub(super) protect: Option<bool>,
}

impl HardwareArgs {
    pub(super) fn request(self) -> Hardware {
        Hardware {
            hot_plug: self.hot_plug,
            max_vcpus: self.max_vcpus,
            max_memory_bytes: self.max_memory.map(|size| size.0),
            balloon: self.balloon,
            min_memory_bytes: self.min_memory.map(|size| size.0),
            watchdog: self.watchdog,
            uuid: None,
            pc: self.pc.request(),
        }
    }
}

/// What is on, in one line.
pub(super) fn describe(options: &Hardware) -> String {
    let is_on = |switch: Option<bool>| switch == Some(true);
    let maxima = [
        options.max_vcpus.map(|most| format!("{most} vCPUs")),
        options.max_memory_bytes.map(bytes),
    ];
    let maxima = Vec::from_iter(maxima.into_iter().flatten()).join(" and ");
    let parts = [
        is_on(options.hot_plug).then(|| match maxima.is_empty() {
            true => "hot plug".to_owned(),
            false => format!("hot plug up to {maxima}"),
        }),
        is_on(options.balloon).then(|| match options.min_memory_bytes {
            None => "balloon".to_owned(),
            Some(least) => format!("balloon down to {}", bytes(least)),
        }),
        is_on(options.watchdog).then(|| "watchdog".to_owned()),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

/// The changes, and why they are not in effect.
pub(super) fn pending(pending: &PendingChange, separator: &str) -> String {
    match pending.changes.is_empty() {
        true => pending.reason.clone(),
        false => format!(
            "{}{separator}{}",
            pending.changes.join(", "),
            pending.reason
        ),
    }
}

/// What follows the VM's state in a list.
pub(super) fn status(guest: &Guest) -> &'static str {
    match guest.pending.as_ref().map(|pending| pending.status) {
        _ if guest.rebooting => ", rebooting",
        None => "",
        Some(PendingStatus::Applying) => ", changing",
        Some(PendingStatus::AwaitsGuest | PendingStatus::NeedsRestart) => ", change pending",
        Some(PendingStatus::Failed) => ", change failed",
    }
}

/// For the table of a VM's disks or NICs.
pub(super) fn device_status(guest: &Guest, id: &str) -> String {
    let mut removed = guest.pending.iter().flat_map(|pending| &pending.remove);
    match removed.any(|removed| removed == id) {
        true => "removal pending".into(),
        false => "attached".into(),
    }
}

/// What the guest reports about its memory.
pub(super) fn guest_memory(guest: &Guest) -> String {
    let Some(memory) = guest.usage.as_ref().and_then(|usage| usage.guest_memory) else {
        return String::new();
    };
    let (available, total) = (bytes(memory.available_bytes), bytes(memory.total_bytes));
    match memory.balloon_bytes {
        0 => format!("{available} of {total} available"),
        taken => format!(
            "{available} of {total} available, {} reclaimed by its node",
            bytes(taken)
        ),
    }
}
