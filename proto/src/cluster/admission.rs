//! Machines that were admitted and have not joined yet.

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{NodeId, Timestamp};
use crate::record;
use crate::record::Kind;

/// A machine that was admitted and has not joined yet. It may have a certificate of the cluster.
///
/// In a snapshot it is an optional record, which release `0126b1b` skips.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct AdmittedMachine {
    /// The id in its certificate.
    pub id: NodeId,
    /// The name that it gave; empty if that was not a valid name.
    pub name: String,
    /// When it was admitted.
    pub since: Timestamp,
}
record!(AdmittedMachine, Kind::AdmittedMachine, version = 1);
