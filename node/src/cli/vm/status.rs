//! Texts about a VM's state and its node.

use godwit_proto::api::{Guest, GuestUsage, Intent, NetworkCard, StallReason};

use super::hardware;
use crate::cli::common::text::confirmed;

/// The state of a guest, and its intended state if that differs.
pub(super) fn state(guest: &Guest) -> String {
    let state = match guest.stall.as_ref().map(|stall| stall.reason) {
        Some(StallReason::NoSpace) => "paused (no disk space)",
        Some(StallReason::PostCopy) => "stalled (waiting for memory)",
        None => guest.state.name(),
    };
    let state = confirmed(state, guest.unconfirmed_since);
    let state = if guest.rescue {
        format!("{state}, rescue")
    } else {
        state
    };
    let target = guest.moving.as_ref().map(|moving| &moving.target);
    match guest.intent {
        Intent::Stopped if guest.node.is_some() => format!("{state}, stop requested"),
        _ if target.is_some() && target == guest.node.as_ref() => format!("{state}, upgrading"),
        _ if guest.moving.is_some() => format!("{state}, migrating"),
        _ => format!("{state}{}", hardware::status(guest)),
    }
}

/// The address that the cluster has assigned to a NIC, or those that its node has seen it use.
pub(super) fn nic_addresses<'a>(
    nic: &'a NetworkCard,
    usage: Option<&'a GuestUsage>,
) -> Vec<&'a str> {
    let seen = usage.and_then(|usage| usage.addresses.get(&nic.mac));
    nic.address
        .iter()
        .chain(seen.into_iter().flatten())
        .map(String::as_str)
        .collect()
}

/// The first address of each NIC.
pub(super) fn addresses(guest: &Guest, usage: Option<&GuestUsage>) -> String {
    let each = guest
        .networks
        .iter()
        .filter_map(|nic| nic_addresses(nic, usage).first().copied());
    Vec::from_iter(each).join(",")
}

pub(super) fn place(guest: &Guest) -> String {
    let node = guest.node.as_ref().map_or("", |node| &node.name);
    match (&guest.moving, &guest.memory_from) {
        (Some(moving), _) if moving.target.name == node => node.into(),
        (Some(moving), _) => format!("{node} -> {}", moving.target.name),
        (None, Some(from)) if guest.stall.is_some() => {
            format!("{node}, memory still on {}", from.name)
        }
        (None, Some(from)) => format!("{node}, memory still arriving from {}", from.name),
        (None, None) => node.into(),
    }
}

/// The node's usage has a conflict at once, and its conditions have every cause a few seconds later.
pub(super) fn port_conflicts(guest: &Guest) -> Option<String> {
    if !guest.network_warnings.is_empty() {
        return Some(guest.network_warnings.join("\n"));
    }
    let ports = &guest.usage.as_ref()?.port_conflicts;
    (!ports.is_empty()).then(|| {
        format!(
            "a process on node {} already uses port {}; stop it, publish another port, or migrate the VM",
            place(guest),
            ports.join(", ")
        )
    })
}
