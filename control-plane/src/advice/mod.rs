//! Warnings about changes that are made all the same: guests that disturb each other, rules that contradict each other.
//!
//! None of it is a reason to refuse: two guests may have one address as long as one of them runs, and a rule may be made
//! before another one is deleted. It is found in the state after the change, so of two that are made at once the later one is
//! told of the other.

mod addresses;
mod ports;
mod rules;

use godwit_proto::cluster::Guest;

use crate::state::State;

pub use rules::of_rule;

/// The most sentences about one change.
const MAX_SENTENCES: usize = 8;

/// Warnings about a guest.
#[must_use]
pub fn of_guest(state: &State, guest: &Guest) -> Vec<String> {
    let mut found = addresses::taken(state, guest);
    found.extend(ports::taken(state, guest));
    found.extend(rules::contradictions_over(state, guest));
    found.truncate(MAX_SENTENCES);
    found
}
