//! Subject `control`: commits of three voters; and real nodes with many agents, or with a node that is killed.
//!
//! Voters are processes of their own, this program once more as `bench voter`, with a store on the
//! disk each; they and the clients speak over loopback TCP, framed as in `wire`. etcd runs beside
//! them, three members as well, asked over gRPC by a client as small as ours. Both clusters are up
//! all the time, and asked in turn.

mod agents;
mod commits;
mod disk;
mod etcd;
mod failover;
mod grpc;
mod load;
pub(super) mod nodes;
pub(super) mod process;
pub(super) mod swarm;
mod voter;
mod voters;
mod wire;

use super::Part;

pub use voter::run as run_voter;

/// The parts, by name.
pub(super) const PARTS: &[Part] = &[
    ("commits", commits::measure),
    ("agents", agents::measure),
    ("failover", failover::measure),
];
