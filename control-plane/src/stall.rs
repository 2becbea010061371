//! VMs that should run but make no progress: how events record that, and when waiting is pointless.
//!
//! A stalled VM is reported as paused. The cause is in an event that its node raises, so it needs no stored record.

use std::collections::BTreeMap;

use godwit_proto::api::{Stall, StallReason};
use godwit_proto::cluster::{EventKind, FailoverPolicy, GuestNote, NodeState, ObjectRef};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{GuestId, MigrationId};

use crate::state::State;

const RESUMED: &str = "is no longer stalled";

/// The words between the VM's name and the details. Stored events are recognized by them, so they must not change.
const fn headline(reason: StallReason) -> &'static str {
    match reason {
        StallReason::NoSpace => "is paused, out of disk space: ",
        StallReason::PostCopy => "is stalled, waiting for memory: ",
    }
}

/// The event for the start of a stall.
#[must_use]
pub fn began(name: &str, reason: StallReason, details: &str) -> GuestNote {
    let message = format!("VM {name} {}{details}", headline(reason));
    GuestNote { message }
}

/// The event for the end of a stall.
#[must_use]
pub fn ended(name: &str) -> GuestNote {
    let message = format!("VM {name} {RESUMED}");
    GuestNote { message }
}

/// The stalls whose start is among the remembered events, and whose end is not.
#[must_use]
pub fn recorded(state: &State) -> BTreeMap<GuestId, Stall> {
    let mut stalls = BTreeMap::new();
    for event in state.events() {
        let ObjectRef::Guest(guest) = event.object else {
            continue;
        };
        if event.kind != EventKind::Updated {
            // Any other event starts or ends the VM's process.
            stalls.remove(&guest);
            continue;
        }
        let named = event.message.strip_prefix("VM ");
        let Some((_, text)) = named.and_then(|text| text.split_once(' ')) else {
            continue;
        };
        if text == RESUMED {
            stalls.remove(&guest);
        }
        for reason in StallReason::ALL {
            if let Some(details) = text.strip_prefix(headline(reason)) {
                let stall = Stall {
                    reason,
                    message: details.into(),
                    since: event.at.into(),
                };
                stalls.insert(guest, stall);
            }
        }
    }
    stalls
}

/// The error with which to end a VM that came by `migration` and whose missing pages have stopped arriving. `None` while
/// it should keep waiting.
///
/// An expired lease proves only that the source's daemon does not reach the leader: the process with the pages may be
/// alive, and the link may recover. So a VM without failover keeps waiting. An HA VM has asked to lose its memory rather
/// than wait for a lost node. Ending it is safe in both cases, because the source never runs it again.
#[must_use]
pub fn pages_lost(state: &State, migration: MigrationId) -> Option<CodedError> {
    let migration = state.migration(migration)?;
    let is_ha = state.guest(migration.guest)?.failover != FailoverPolicy::Never;
    if !migration.phase.is_finished() {
        return None;
    }
    let cause = match state.node(migration.source) {
        None => "the source node was removed".to_owned(),
        Some(node) if !migration.memory_follows => {
            format!("source node {} no longer has it", node.meta.name)
        }
        Some(node) if is_ha && node.state == NodeState::Lost => {
            format!("source node {} is lost", node.meta.name)
        }
        Some(_) => return None,
    };
    let message = format!(
        "post-copy migration {} did not deliver all of the VM's memory: {cause}",
        migration.meta.name
    );
    Some(CodedError::new(ErrorCode::PagesLost, message).with_fix(
        "the VM restarts from its disks; `--mode pre-copy` never depends on the source after the handover",
    ))
}
