//! Caches whether the cluster would survive the loss of a node, which is computed once for each revision of the state.

use std::sync::{Arc, Mutex, PoisonError};

use godwit_control_plane::plan::{self, Survival, survival};
use godwit_control_plane::state::State;
use godwit_proto::api::Protection;
use godwit_proto::cluster::{FailoverPolicy, Guest, RunIntent};
use godwit_proto::id::{GuestId, Revision};

/// The latest result, and the revision that it is for.
type Cache<T> = Arc<Mutex<Option<(Revision, T)>>>;

#[derive(Clone, Default)]
pub(super) struct KnownSurvival {
    worst: Cache<Survival>,
    unprotected: Cache<Vec<GuestId>>,
}

impl KnownSurvival {
    pub(super) fn of(&self, state: &State) -> Survival {
        cached(&self.worst, state, survival)
    }

    /// The HA VMs that would not survive the loss of their node.
    pub(super) fn unprotected(&self, state: &State) -> Vec<GuestId> {
        let mut losses = plan::Protection::new(state);
        let is_unprotected = |guest: &&Guest| {
            guest.failover != FailoverPolicy::Never
                && protection(&mut losses, guest).is_some_and(|found| !found.survives_node_loss)
        };
        cached(&self.unprotected, state, |state| {
            state
                .guests()
                .filter(is_unprotected)
                .map(|guest| guest.id)
                .collect()
        })
    }
}

/// Whether a VM would survive the loss of its node; `None` unless it has one and should be running.
pub(super) fn protection(losses: &mut plan::Protection<'_>, guest: &Guest) -> Option<Protection> {
    let is_started = guest.intent == RunIntent::Running && guest.ownership.hosts().next().is_some();
    let reason = is_started.then(|| losses.check(guest))?.err();
    Some(Protection {
        survives_node_loss: reason.is_none(),
        reason,
    })
}

fn cached<T: Clone>(cache: &Cache<T>, state: &State, compute: impl FnOnce(&State) -> T) -> T {
    let mut known = cache.lock().unwrap_or_else(PoisonError::into_inner);
    known.take_if(|(revision, _)| *revision != state.revision());
    let (_, value) = known.get_or_insert_with(|| (state.revision(), compute(state)));
    value.clone()
}
