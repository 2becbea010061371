//! Caches whether the cluster would survive the loss of a node, which is computed once for each revision of the state.

use std::sync::{Arc, Mutex, PoisonError};

use godwit_control_plane::plan::{Survival, survival};
use godwit_control_plane::state::State;
use godwit_proto::id::Revision;

/// The latest result, and the revision that it is for.
#[derive(Clone, Default)]
pub(super) struct KnownSurvival(Arc<Mutex<Option<(Revision, Survival)>>>);

impl KnownSurvival {
    pub(super) fn of(&self, state: &State) -> Survival {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &*known {
            Some((revision, survival)) if *revision == state.revision() => survival.clone(),
            _ => {
                let found = survival(state);
                *known = Some((state.revision(), found.clone()));
                found
            }
        }
    }
}
