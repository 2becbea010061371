//! Shows a VM's optional hardware and its pending change.

use godwit_proto::api::{Guest, PendingChange, PendingStatus};
use godwit_system::size::bytes;

/// What is on, in one line.
pub(super) fn describe(guest: &Guest) -> String {
    let options = &guest.hardware;
    let is_on = |switch: Option<bool>| switch == Some(true);
    // Each start raises a maximum that is below the VM's size.
    let maxima = [
        options
            .max_vcpus
            .map(|most| format!("{} vCPUs", most.max(guest.vcpus))),
        options
            .max_memory_bytes
            .map(|most| bytes(most.max(guest.memory_bytes))),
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
