//! Records of a snapshot other than its objects.

use rkyv::{Archive, Deserialize, Serialize};

use super::{Applied, ObjectRef};
use crate::id::{BaselineId, NodeId, RequestId, Revision, Timestamp};
use crate::record;
use crate::record::Kind;

/// The first record of a snapshot.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateHeader {
    /// The revision of the state.
    pub revision: Revision,
    /// The latest time in any applied entry.
    pub now: Timestamp,
    /// The highest id that was ever assigned to a baseline.
    pub last_baseline: BaselineId,
    /// The oldest revision from which watchers can continue.
    pub oldest_change: Revision,
    /// The reign of the current leader; `None` until the first election.
    pub reign: Option<Reign>,
    /// The number of objects that follow, to detect a truncated snapshot.
    pub objects: u64,
}
record!(StateHeader, Kind::ClusterState, version = 1);

/// The reign of a leader, from its election to the next one.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reign {
    /// The leader.
    pub node: NodeId,
    /// The revision at which the reign began.
    pub since: Revision,
}

/// An idempotency key that was used.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct DoneRequest {
    /// The key.
    pub id: RequestId,
    /// A digest of the command, to tell a repeated request from a different one with the same key.
    pub digest: u64,
    /// The result of the command.
    pub applied: Applied,
}
record!(DoneRequest, Kind::DoneRequest, version = 1);

/// A change of an object, for watchers.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision that the change caused.
    pub revision: Revision,
    /// The object.
    pub object: ObjectRef,
    /// Whether the object was deleted.
    pub deleted: bool,
}
record!(Change, Kind::Change, version = 1);

/// A node that was removed. Its certificate stays valid, so only this record shows that it is not a
/// member.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct FormerNode {
    /// Its id, which is never assigned to another node.
    pub id: NodeId,
    /// The name that it had; another node may have that name now.
    pub name: String,
    /// The revision at which it was removed.
    pub removed: Revision,
    /// Whether a recovery has removed it. It may still have a majority of the earlier voters on its side.
    #[rkyv(with = crate::field::Optional<{ crate::field::name("former.recovery") }>)]
    pub by_recovery: bool,
}
record!(FormerNode, Kind::FormerNode, version = 1);
