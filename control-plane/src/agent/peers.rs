//! Tells when a process should stop waiting for the other end of its migration.
//!
//! The facts come from the node's copy of the log, which may be behind. That is safe: either end may drop out of a handover at
//! any time, and an epoch that has ended never returns.

use std::collections::{BTreeMap, BTreeSet};

use godwit_proto::cluster::{FailoverPolicy, Guest, NodeState, Owner, Window};
use godwit_proto::codes::{CodedError, ErrorCode};
use godwit_proto::id::{MigrationId, NodeId};

use super::Found;
use crate::state::State;

/// What the log says about the other ends of a node's migrations.
#[derive(Clone, Debug, Default)]
pub struct MigrationPeers {
    /// Open handovers that keep an HA VM from failing over, each with the error to report (CLU-21).
    pub(super) lost: BTreeMap<MigrationId, CodedError>,
    /// Outgoing migrations whose target no longer has the VM (CLU-12).
    pub(super) ended: BTreeSet<MigrationId>,
}

impl MigrationPeers {
    /// Reads the facts for `node`, which has the processes `found`.
    #[must_use]
    pub fn read(state: &State, node: NodeId, found: &[Found]) -> Self {
        let serving: BTreeSet<_> = found
            .iter()
            .filter(|process| process.is_serving())
            .filter_map(|process| Some(process.sending.as_ref()?.migration))
            .collect();
        // Below level 4, an aborted migration cannot record that its target still needs this node.
        let must_wait = |id: MigrationId| {
            !state.has_level_4()
                && serving.contains(&id)
                && state
                    .migration(id)
                    .is_some_and(|it| it.terms.may_leave_memory())
        };
        Self {
            lost: state
                .guests_on(node)
                .filter_map(|guest| lost_peer(state, node, guest))
                .filter(|(migration, _)| !must_wait(*migration))
                .collect(),
            ended: serving
                .into_iter()
                .filter(|migration| has_target_ended(state, *migration))
                .collect(),
        }
    }
}

/// A VM without failover keeps waiting, because its memory survives if the other node returns.
fn lost_peer(state: &State, node: NodeId, guest: &Guest) -> Option<(MigrationId, CodedError)> {
    let Owner::Moving(handoff) = guest.ownership.owner else {
        return None;
    };
    if handoff.window == Window::Closed
        || handoff.is_in_place()
        || guest.failover == FailoverPolicy::Never
    {
        return None;
    }
    let (end, peer) = match node == handoff.source {
        true => ("target", state.node(handoff.target)?),
        false => ("source", state.node(handoff.source)?),
    };
    (peer.state == NodeState::Lost).then(|| {
        let message = format!("{end} node {} was lost during the handover", peer.meta.name);
        let fix = format!(
            "the VM fails over unless it still runs there; check with `godwit vm show {}`",
            guest.meta.name
        );
        let error = CodedError::new(ErrorCode::Unconfirmed, message).with_fix(fix);
        (handoff.migration, error)
    })
}

fn has_target_ended(state: &State, migration: MigrationId) -> bool {
    let Some(migration) = state.migration(migration) else {
        return false;
    };
    // A target that was failed over may still run under its disk lease, and would then hang without its pages.
    let may_run = |guest: &Guest| {
        let mut runners = guest.ownership.runners();
        guest.ownership.lingers && state.has_disk_lease(guest)
            || runners.any(|(_, epoch)| epoch == migration.successor)
    };
    migration.phase.is_finished() && !state.guest(migration.guest).is_some_and(may_run)
}
