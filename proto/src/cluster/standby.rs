//! The standby of a VM: a paused process on another node that receives its checkpoints (`docs/spec/standby.md`).

use rkyv::{Archive, Deserialize, Serialize};

use super::{FailoverPolicy, Guest, Owner};
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{Epoch, GuestId, MigrationId, NodeId, Timestamp};

/// A VM's standby, and what became of the previous ones.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct StandbyState {
    /// The current one.
    pub current: Option<Box<Standby>>,
    /// The last one that ended unplanned.
    pub last_loss: Option<Box<StandbyLoss>>,
    /// The number of takeovers after which the VM has resumed.
    pub takeovers: u64,
    /// The number of those after which it had to boot.
    pub failed_takeovers: u64,
    /// The epoch of a takeover whose outcome is not known yet.
    pub resuming: Option<Epoch>,
}

/// A standby. It never changes its node or its primary.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    /// Its node.
    pub node: NodeId,
    /// The epoch that is reserved for its takeover, and that identifies it.
    pub epoch: Epoch,
    /// The node that runs the VM.
    pub primary: NodeId,
    /// The epoch of that node.
    pub primary_epoch: Epoch,
    /// How the primary reaches its process, once that listens.
    pub token: Option<String>,
    /// Whether it may take over.
    pub is_armed: bool,
    /// The silence after which each end gives up on the other.
    pub timeout_ms: u32,
    /// When it was assigned or armed.
    pub since: Timestamp,
    /// Whether a drain can move the VM to it, or is doing so.
    #[rkyv(with = Required<{ field::name("standby.switch") }, 5>)]
    pub switchover: Switchover,
}

/// Whether a drain uses a standby (SBY-17).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Switchover {
    /// It is not armed, or the primary's process may be of a version that cannot switch over.
    #[default]
    Unavailable,
    /// A drain would request it.
    Available,
    /// A drain has requested it.
    Requested,
}

impl Standby {
    /// Stands in for the ID of a migration, where the standby with `epoch` uses a migration's mechanisms.
    #[must_use]
    pub const fn session(guest: GuestId, epoch: Epoch) -> MigrationId {
        MigrationId::from_bytes(
            (u128::from_le_bytes(*guest.as_bytes()) ^ epoch.get() as u128).to_le_bytes(),
        )
    }
}

impl Guest {
    /// Whether it should have a standby while it runs.
    #[must_use]
    pub fn wants_standby(&self) -> bool {
        self.tuning.wants_standby && self.failover != FailoverPolicy::Never
    }

    /// Its standby. A copy of the VM to which a plan has given another owner has none.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        let standby = self.controls.standby.current.as_deref()?;
        let (node, epoch) = (standby.primary, standby.primary_epoch);
        (self.ownership.owner == Owner::Node { node, epoch }).then_some(standby)
    }
}

/// The unplanned end of a standby.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StandbyLoss {
    /// The node that has failed or was suspected.
    pub node: NodeId,
    /// When.
    pub at: Timestamp,
    /// Why the standby was dropped; `None` if it took over.
    pub error: Option<CodedError>,
    /// The number of such ends in quick succession; 0 once the node is known to have gone down.
    pub streak: u32,
}

/// Changes a VM's standby. Requires feature level 4.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct StandbyCommand {
    /// The [standby's epoch](Standby::epoch).
    pub epoch: Epoch,
    /// The node that reports, or that is assigned.
    pub node: NodeId,
    /// The change.
    pub change: StandbyChange,
}

/// A change of a VM's standby.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum StandbyChange {
    /// From the leader: create one, under the VM's next epoch.
    Assign,
    /// From the standby: it listens with this token.
    Ready(String),
    /// From the primary: it holds its output, and a checkpoint was acknowledged.
    Arm,
    /// From either, or from the leader for the standby: remove it. There is no error if that is planned.
    Drop(Option<CodedError>),
    /// From the standby: it acknowledges nothing after this checkpoint, and becomes the owner.
    TakeOver(u64),
    /// From the leader: the node of the last loss has restarted since, so the suspicion was right. The epoch is ignored.
    ConfirmLoss,
    /// From the leader: the primary's node is being drained, so the standby should take over. Requires feature level 5.
    SwitchOver,
    /// As [`Self::Arm`], from a primary whose process is of another version than its daemon. Requires feature level 5.
    ArmOutdated,
}
