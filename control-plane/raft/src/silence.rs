//! When a leader holds back its heartbeats.
//!
//! A leader that can send but not receive commits nothing, and its heartbeats keep the followers from electing another.
//! So a leader that no majority answers falls silent at times. openraft can do that too, but does it as soon as one
//! round of answers is late: on a busy host it would depose one leader after the other.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::config::Timing;
use super::pace::paced;
use super::role::Role;

/// How long a leader sends heartbeats that no majority answers, in multiples of [`Timing::election_max`].
const SENDING: u32 = 5;
/// How long it is silent then. Followers stand for election after two.
const SILENT: u32 = 3;

/// Says when this replica's heartbeats are held back. Clones refer to the same replica.
#[derive(Clone)]
pub(super) struct Silence {
    role: watch::Receiver<Role>,
    election_max: Duration,
    /// The term, and when a majority last answered in it, or else when it began.
    heard: Arc<Mutex<Option<(u64, Instant)>>>,
}

impl Silence {
    pub(super) fn new(role: watch::Receiver<Role>, timing: Timing) -> Self {
        Self {
            role,
            election_max: timing.election_max,
            heard: Arc::default(),
        }
    }

    /// Whether a heartbeat that is due now is held back.
    pub(super) fn holds_back(&self) -> bool {
        let now = tokio::time::Instant::now().into_std();
        let glance = |role: &Role| {
            // A single voter is its own majority, and gets no answers.
            let awaits_answers = role.am_leader && role.voters.len() > 1;
            (role.term, awaits_answers, role.confirmed_at)
        };
        let (term, awaits_answers, confirmed_at) = glance(&self.role.borrow());
        let mut heard = self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        let since = match *heard {
            Some((of, at)) if of == term && awaits_answers => {
                confirmed_at.map_or(at, |confirmed| confirmed.max(at))
            }
            _ => now,
        };
        *heard = Some((term, since));
        let unheard = now.saturating_duration_since(since).as_nanos();
        let step = unheard / paced(self.election_max).as_nanos();
        step % u128::from(SENDING + SILENT) >= SENDING.into()
    }
}
