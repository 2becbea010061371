//! Subject `control`: commits of three voters, a leader that is killed, placement; and real nodes: their
//! daemons, a node that is killed, voters that stand still.
//!
//! Voters are processes of their own, this program once more as `bench voter`, with a store on the
//! disk each; they and the clients speak over loopback TCP, framed as in `wire`. etcd runs beside
//! them, three members as well, asked over gRPC by a client as small as ours. Both clusters are up
//! all the time, and asked in turn.

mod agents;
mod apply;
mod authorization;
mod busy_disk;
mod commits;
mod daemon;
mod disk;
mod etcd;
mod failover;
mod grpc;
mod idle;
mod load;
pub(super) mod nodes;
mod outage;
mod placement;
pub(super) mod process;
pub(super) mod swarm;
mod takeover;
mod voter;
mod voters;
mod wire;

use super::{Bench, BenchError, Document, Row};

pub use voter::run as run_voter;

type Part = (&'static str, fn(&Bench) -> Result<Vec<Row>, BenchError>);

/// The parts, by name.
const PARTS: [Part; 12] = [
    ("commits", commits::measure),
    ("takeover", takeover::measure),
    ("busy-disk", busy_disk::measure),
    ("placement", placement::decisions),
    ("state", placement::state),
    ("daemon", daemon::measure),
    ("authorization", authorization::measure),
    ("apply", apply::measure),
    ("wakeups", idle::measure),
    ("agents", agents::measure),
    ("failover", failover::measure),
    ("outage", outage::measure),
];

/// The names of the parts.
pub(super) fn parts() -> Vec<&'static str> {
    PARTS.map(|(name, _)| name).to_vec()
}

pub(super) fn measure(bench: &Bench, document: &mut Document) {
    for (name, part) in PARTS {
        document.add(bench, name, part);
    }
}

pub(super) fn system(doing: &str) -> impl FnOnce(std::io::Error) -> BenchError {
    let doing = doing.to_owned();
    move |source| BenchError::System { doing, source }
}
