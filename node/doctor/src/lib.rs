//! Finds what keeps Godwit from working well on a host.
//!
//! Each file has a group of checks: a part that reads, and pure functions that judge.

#![forbid(unsafe_code)]

mod checks;
mod clock;
mod conditions;
mod disk;
mod finding;
mod firewall;
mod firmware;
mod host;
mod identity;
mod kernel;
mod limits;
mod members;
mod memory;
mod network;
mod node;
mod pools;
mod priority;
mod processor;
mod report;
mod self_test;
mod tpm;

use std::path::PathBuf;

use godwit_client::Client;
use godwit_proto::codes::CodedError;

pub use self::checks::check;
pub use self::finding::{Finding, lines};
pub use self::report::Report;
pub use self::self_test::self_test;

/// The way to this host's daemon, which need not be running.
#[derive(Clone, Debug)]
pub struct Daemon {
    /// An error becomes a finding.
    pub client: Result<Client, CodedError>,
    /// Its process's limits are checked.
    pub socket: PathBuf,
    /// The client's certificate file.
    pub identity: Option<PathBuf>,
    /// Whether the user named no socket, and the default one does not exist.
    pub is_absent: bool,
}
