//! Plans for guests that should run and have no owner: they crashed, or their node was removed.

use godwit_proto::cluster::{Guest, GuestCommand, Owner, RunIntent};

use super::{Draft, Plan, Step};
use crate::state::State;

/// Plans where to start guests that should run and have no owner, those with the highest start priority first. The caller
/// limits how often a crashing guest is restarted.
#[must_use]
pub fn restart(state: &State) -> Plan {
    let mut draft = Draft::new(state);
    let wanted = |guest: &&Guest| {
        guest.intent == RunIntent::Running && guest.ownership.owner == Owner::Nobody
    };
    let mut guests: Vec<&Guest> = state.guests().filter(wanted).collect();
    guests.sort_by_key(|guest| std::cmp::Reverse(guest.start_priority()));
    for guest in guests {
        if draft.is_full() {
            draft.plan.waiting += 1;
        } else {
            draft.boot(guest, guest);
        }
    }
    draft.plan
}

impl Step {
    /// The command that starts this guest.
    #[must_use]
    pub const fn to_start(self) -> GuestCommand {
        GuestCommand::Start {
            guest: self.guest,
            node: self.node,
            expected: Some(self.expected),
            use_reserve: false,
        }
    }
}
