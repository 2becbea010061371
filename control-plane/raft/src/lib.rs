//! Replication of the cluster's state with Raft.
//!
//! ```text
//!  propose ──> leader's log ──┬──> own store ───────────────┐
//!                             └──> followers ──> their disks ┴─> majority: committed
//!                                                                  └──> State::apply, everywhere
//! ```
//!
//! [`Replica`] is the interface for the rest of the program. Raft itself is the library openraft,
//! which is used only in this crate: the formats on disk ([`store`]) and on the wire
//! ([`proto::raft`](godwit_proto::raft)) do not depend on it. See decision 27 in
//! `docs/decisions`.
//!
//! - A proposal succeeds when a majority has it on disk and this replica has applied it.
//! - A linearizable read asks a majority first ([`Replica::linearize`]). Leader leases are not used
//!   for reads, because they depend on clocks.
//! - Every wait is bounded: without a majority a proposal fails within [`Timing::deadline`].
//! - A peer speaks only for itself, and only in bounded, checksummed records. Whether it may lead
//!   or get votes follows from what this replica knows, not from what the peer claims.
//! - If its store fails, the replica stops and acknowledges nothing more.
//! - The leader replicates to the voters and a few other nodes. All other replicas fetch committed
//!   entries ([`Replica::catch_up`]), so their number costs the leader nothing.
//!
//! This crate does not decide which nodes vote ([`voters`](godwit_control_plane::voters)) or what an entry means.
//! It is not pure: it has tasks and uses clocks. The caller provides the transport to other
//! replicas ([`PeerLink`]).
//!
//! The files are layered. Each imports only from files listed before it:
//!
//! 1. Types, storage and transport: `pace`, `types`, `log`, `state_machine`, `link`, `error`.
//! 2. Configuration and status: `config`, `role`, `heartbeats`.
//! 3. Outgoing requests: `silence`, `notices`, `outgoing`.
//! 4. Incoming requests: `senders`, `fetch_server`, `incoming`.
//! 5. Catch-up outside of the Raft group, or without a store: `fetching`, `read_ahead`.
//! 6. The interface: `retry`, `replica`.

#![forbid(unsafe_code)]

mod config;
mod error;
mod fetch_server;
mod fetching;
mod heartbeats;
mod higher_vote;
mod incoming;
mod link;
mod log;
mod notices;
mod outgoing;
mod pace;
mod read_ahead;
pub mod recovery;
mod replica;
mod retry;
mod role;
mod senders;
mod silence;
mod state_machine;
pub mod store;
#[cfg(test)]
mod tests;
mod types;

pub use godwit_proto::raft::Member;

pub use config::{Limits, ReplicaConfig, Timing};
pub use error::{
    ChangeError, HandleError, InitializeError, OpenError, ProposeError, ReadError, Stopped,
};
pub use fetching::FetchError;
pub use link::{BoxFuture, LinkError, MessageError, PeerLink};
pub use pace::{FAST_ROUND_TRIP, MAX_ROUND_TRIP, adapt_to_round_trip};
pub use replica::{Committed, Replica, SLOW_DISK};
pub use role::Role;
