//! Commands that were proposed and have not taken effect yet.

use std::collections::BTreeMap;
use std::time::Duration;

use godwit_proto::cluster::Rebalance;
use godwit_proto::id::{
    GuestId, MigrationId, NodeId, OperationId, RebalanceId, Revision, VolumeId,
};

use crate::state::State;

/// How long a command may take to have an effect before it is proposed again. It may have been
/// refused or lost, and proposing it twice does no harm.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// The maximum number of commands in flight.
pub(super) const MAX_IN_FLIGHT: usize = 1024;

/// The subject of a command. Only one command for each subject is in flight at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Lease(NodeId),
    Node(NodeId),
    HaPause,
    Guest(GuestId),
    Migration(MigrationId),
    Operation(OperationId),
    Volume(VolumeId),
    Rebalance(RebalanceId),
}

#[derive(Clone, Copy, Debug)]
struct Proposed {
    at: Duration,
    /// The subject's revision at the time of the proposal.
    revision: Revision,
}

/// Commands in flight: those whose subject has not changed since.
#[derive(Clone, Debug, Default)]
pub(super) struct InFlight {
    proposed: BTreeMap<Subject, Proposed>,
    /// Whether a command took effect or timed out since the last [`InFlight::looked`].
    expired: bool,
}

impl InFlight {
    /// Forgets commands that have taken effect or timed out.
    pub(super) fn settle(&mut self, now: Duration, state: &State) {
        let before = self.proposed.len();
        self.proposed.retain(|subject, proposed| {
            now < proposed.at + RETRY && revision(state, *subject) == proposed.revision
        });
        self.expired |= self.proposed.len() < before;
    }

    /// Whether a command was forgotten since the last [`InFlight::looked`], so that there may be
    /// more to do.
    pub(super) const fn expired(&self) -> bool {
        self.expired
    }

    /// Resets [`InFlight::expired`]. To be called when the controller makes new plans.
    pub(super) const fn looked(&mut self) {
        self.expired = false;
    }

    /// Whether a command about `subject` may be proposed. If so, it counts as in flight from now
    /// on.
    pub(super) fn begin(&mut self, subject: Subject, now: Duration, state: &State) -> bool {
        if self.proposed.len() >= MAX_IN_FLIGHT || self.proposed.contains_key(&subject) {
            return false;
        }
        let revision = revision(state, subject);
        let proposed = Proposed { at: now, revision };
        self.proposed.insert(subject, proposed);
        true
    }

    /// When the first command times out.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let proposed = self.proposed.values();
        proposed.map(|proposed| proposed.at + RETRY).min()
    }
}

/// The revision at which the subject last changed, or 0 if it does not exist.
fn revision(state: &State, subject: Subject) -> Revision {
    let meta = match subject {
        Subject::Lease(id) => state.lease(id).map(|lease| &lease.meta),
        Subject::Node(id) => state.node(id).map(|node| &node.meta),
        Subject::HaPause => {
            return state
                .ha_pause()
                .map_or(Revision::new(0), |pause| pause.request);
        }
        Subject::Volume(id) => state.volume(id).map(|volume| &volume.meta),
        Subject::Rebalance(id) => state
            .object::<Rebalance>(id)
            .map(|rebalance| &rebalance.meta),
        Subject::Guest(id) => state.guest(id).map(|guest| &guest.meta),
        Subject::Migration(id) => state.migration(id).map(|migration| &migration.meta),
        Subject::Operation(id) => state.operation(id).map(|operation| &operation.meta),
    };
    meta.map_or(Revision::new(0), |meta| meta.revision)
}
