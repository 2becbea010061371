//! VMs that should run but make no progress: how their nodes report that, and when waiting is pointless.
//!
//! A stalled VM is reported as paused. Its node adds the cause in a note, which [`State::stalls`] returns.

use godwit_proto::api::StallReason;
use godwit_proto::cluster::{FailoverPolicy, GuestFact, GuestNote, NodeState, released_text};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::MigrationId;

use crate::state::State;

/// The note for the start of a stall.
#[must_use]
pub fn began(state: &State, name: &str, reason: StallReason, details: &str) -> GuestNote {
    GuestNote {
        message: released_text::stall_began(name, reason, details),
        fact: state
            .has_level_4()
            .then(|| GuestFact::Stalled(reason, details.into())),
    }
}

/// The note for the end of a stall.
#[must_use]
pub fn ended(state: &State, name: &str) -> GuestNote {
    GuestNote {
        message: released_text::stall_ended(name),
        fact: state.has_level_4().then_some(GuestFact::Resumed),
    }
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
