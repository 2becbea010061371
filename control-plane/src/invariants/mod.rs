//! The invariants of every state and of every step from one state to the next, one file each.
//!
//! Tests check them after random commands. They are public so that a simulation, or an operator who
//! suspects a fault, can check any state. Each returns descriptions of the violations.

mod bounded;
mod changes_fit_templates;
mod drains_end;
mod fresh_epochs;
mod held_volumes;
mod index_follows;
mod leases_match;
mod nothing_outlives_its_use;
mod numbers_grow;
mod one_handoff;
mod records_follow;
mod replicas_follow_owner;
mod standbys_can_take_over;
mod taken_only_when_lapsed;
mod volumes_have_one_guest;

use crate::state::State;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// The name of the invariant.
    pub invariant: &'static str,
    /// A description of the violation.
    pub what: String,
}

type OfState = fn(&State) -> Vec<String>;
type OfStep = fn(&State, &State) -> Vec<String>;

const OF_STATE: [(&str, OfState); 12] = [
    ("a standby can take over", standbys_can_take_over::check),
    (
        "operations in progress have open records",
        records_follow::check,
    ),
    (
        "a pending change fits its VM's template",
        changes_fit_templates::check,
    ),
    (
        "a job or snapshot has exactly the volumes that it holds",
        held_volumes::check,
    ),
    (
        "a volume's primary is in sync and follows its VM",
        replicas_follow_owner::check,
    ),
    ("memory is bounded", bounded::check),
    ("a drain finishes when its node is empty", drains_end::check),
    ("indexes match the state", index_follows::check),
    (
        "a node is ready while it holds its lease",
        leases_match::check,
    ),
    ("no stale data is kept", nothing_outlives_its_use::check),
    ("a VM has at most one handover", one_handoff::check),
    (
        "a volume is attached to at most one VM",
        volumes_have_one_guest::check,
    ),
];

const OF_STEP: [(&str, OfStep); 4] = [
    (
        "replica changes are fenced",
        replicas_follow_owner::check_step,
    ),
    (
        "every new owner of a VM has a fresh epoch",
        fresh_epochs::check,
    ),
    ("counters never decrease", numbers_grow::check),
    (
        "a VM fails over only after its node's lease has expired",
        taken_only_when_lapsed::check,
    ),
];

/// Checks a state. Returns the violations; there should never be any.
#[must_use]
pub fn check(state: &State) -> Vec<Violation> {
    let of = |(invariant, check): &(&'static str, OfState)| {
        let invariant = *invariant;
        let found = check(state).into_iter();
        found.map(move |what| Violation { invariant, what })
    };
    OF_STATE.iter().flat_map(of).collect()
}

/// Checks the step that one entry made. Returns the violations; there should never be any.
#[must_use]
pub fn check_step(before: &State, after: &State) -> Vec<Violation> {
    let of = |(invariant, check): &(&'static str, OfStep)| {
        let invariant = *invariant;
        let found = check(before, after).into_iter();
        found.map(move |what| Violation { invariant, what })
    };
    OF_STEP.iter().flat_map(of).collect()
}
