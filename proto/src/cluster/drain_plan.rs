//! What a drain does with each guest.

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{Epoch, GuestId, NodeId, OperationId};
use crate::migrate::Terms;
use crate::record;
use crate::record::Kind;

/// The plan that a drain follows, and later the way back.
///
/// In a snapshot it is an optional record. A version that does not know it places each VM when its turn comes, and brings
/// none back.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct DrainPlan {
    /// The node that is drained, or was.
    pub node: NodeId,
    /// The drain.
    pub operation: OperationId,
    /// Whether guests leave the node or return to it.
    pub way: DrainWay,
    /// The options of every move.
    pub terms: Terms,
    /// The most guests that move at once. The settings of the cluster may allow fewer.
    pub parallel: Option<u32>,
    /// The guests, in the order in which they move.
    pub moves: Vec<PlannedMove>,
}
record!(DrainPlan, Kind::DrainPlan, version = 1);

/// The VMs that the drains of one maintenance have moved off a node. From feature level 5.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RestoreList {
    /// The node.
    pub node: NodeId,
    /// Its latest drain.
    pub operation: OperationId,
    /// That drain's limit of concurrent migrations.
    pub parallel: Option<u32>,
    /// Whether the maintenance has ended. A restore still uses the list, but a drain starts a new one.
    pub has_ended: bool,
    /// Each VM with the node that it was sent to, in the order of their migrations.
    pub vms: Vec<(GuestId, NodeId)>,
}
record!(RestoreList, Kind::RestoreList, version = 1);

/// Why a restore does not bring a VM back to its node.
#[derive(
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum SkipReason {
    /// The VM is not running.
    NotRunning,
    /// The VM is shutting down.
    ShuttingDown,
    /// The VM is migrating to another node.
    Migrating,
    /// The VM is no longer on the node that the drain sent it to.
    Moved,
    /// The VM's node was lost.
    NodeLost,
    /// The restore has reached its maximum number of VMs. The next one continues.
    LimitReached,
    /// The VM was stopped, started or migrated during the restore.
    Changed,
}

impl SkipReason {
    /// The reason as a clause about the VM.
    #[must_use]
    pub const fn text(self) -> &'static str {
        match self {
            Self::NotRunning => "it is not running",
            Self::ShuttingDown => "it is shutting down",
            Self::Migrating => "it is migrating",
            Self::Moved => "it has moved to another node since the drain",
            Self::NodeLost => "its node was lost",
            Self::LimitReached => "the restore has reached its limit of VMs, and must be repeated",
            Self::Changed => "it was stopped, started or migrated meanwhile",
        }
    }
}

/// The direction of a plan.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainWay {
    /// The guests leave the node.
    Out,
    /// The guests that left return to the node.
    Home,
}

/// What happens to one guest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The guest.
    pub guest: GuestId,
    /// The node that it goes to.
    pub target: NodeId,
    /// On the way home, the epoch under which its present node owns the guest. A guest with another epoch has been
    /// somewhere else since, and stays where it is.
    pub epoch: Option<Epoch>,
    /// Present if the guest was to go to another node at first.
    pub departure: Option<Departure>,
}

/// Why a guest does not go where the plan had it at first.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    /// The node of the first plan.
    pub planned: NodeId,
    /// The reasons, for people.
    pub reason: String,
}
