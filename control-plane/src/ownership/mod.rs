//! The rule by which each copy of a guest decides on its own whether it may run. At most one copy
//! runs.
//!
//! The state machine says which node *owns* a guest, under which epoch; leases prove that ownership
//! over time. [`Runner`] combines the two in the guest process, which stops its own vCPUs when its
//! last proof runs out, without help from any other process.
//!
//! Why two copies never run at once:
//!
//! 1. An epoch belongs to one node for ever ([`State`](crate::state::State), `fresh_epochs`).
//! 2. Another node gets a later epoch only when the earlier owner relinquished the guest, or when
//!    the lease of every node that could own it has lapsed (`taken_only_when_lapsed`). The leader
//!    reports a lapse only after everything that it and its predecessors granted has run out by
//!    every clock ([`LeaseTable`](crate::lease::LeaseTable)).
//! 3. The earlier owner may still hold the guest's lease on the disk. A node that takes over from a
//!    lost node therefore runs the guest only once it holds that lease
//!    ([`DiskHolder`](crate::lease::DiskHolder)).
//! 4. A copy that lost both proofs is paused. Only a proof for its own epoch resumes it, and after
//!    2. and 3. there is none.
//!
//! The exception is a primary whose [`standby`] has taken over: it may still run, but has no effect.
//!
//! The model checker in this module's tests runs the state machines of 2., 3. and 4. in every order
//! of messages, losses, stalls, elections and late writes that fits into a few lease lengths, with
//! clocks at the limits of their drift. It finds two copies running at once as soon as one of the
//! rules is left out.

pub mod arbitration;
#[cfg(test)]
mod model;
mod runner;
pub mod standby;

pub use runner::{Origin, RunCommand, RunEvent, Runner};
