//! Texts about a VM's state and its node.

use godwit_proto::api::{Guest, Intent, StallReason};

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
    let target = guest.moving.as_ref().map(|moving| &moving.target);
    match guest.intent {
        Intent::Stopped if guest.node.is_some() => format!("{state}, stop requested"),
        _ if target.is_some() && target == guest.node.as_ref() => format!("{state}, upgrading"),
        _ if guest.moving.is_some() => format!("{state}, migrating"),
        _ => format!("{state}{}", hardware::status(guest)),
    }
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

pub(super) fn port_conflicts(guest: &Guest) -> Option<String> {
    let ports = &guest.usage.as_ref()?.port_conflicts;
    (!ports.is_empty()).then(|| {
        format!(
            "a process on node {} already uses port {}; stop it, publish another port, or migrate the VM",
            place(guest),
            ports.join(", ")
        )
    })
}
