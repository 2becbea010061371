//! Rebalances: lists of migrations that the leader carries out, and the commands about them.

use rkyv::{Archive, Deserialize, Serialize};

use super::{Meta, OperationState};
use crate::id::{GuestId, NodeId, RebalanceId, Timestamp};
use crate::record;
use crate::record::Kind;

/// A list of migrations that improve the placement of VMs.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Rebalance {
    /// Its ID.
    pub id: RebalanceId,
    /// Name, age.
    pub meta: Meta,
    /// Whether the leader started it, not a user.
    pub automatic: bool,
    /// Its state.
    pub state: OperationState,
    /// Its migrations. A later one may need the capacity that an earlier one frees.
    pub moves: Vec<RebalanceMove>,
}
record!(Rebalance, Kind::Rebalance, version = 1);

impl Rebalance {
    /// When it completed or was aborted.
    #[must_use]
    pub const fn ended(&self) -> Option<Timestamp> {
        match self.state {
            OperationState::Done { at } | OperationState::Aborted { at, .. } => Some(at),
            OperationState::Running | OperationState::Paused => None,
        }
    }
}

/// One migration of a rebalance. Gains and waits are in thousandths of one CPU.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RebalanceMove {
    /// The VM.
    pub guest: GuestId,
    /// Its node when the plan was made.
    pub source: NodeId,
    /// Its new node.
    pub target: NodeId,
    /// What the migration is for.
    pub reason: MoveReason,
    /// The same for people, with figures.
    pub detail: String,
    /// By how much the VMs on both nodes are predicted to wait less.
    pub expected_gain: i32,
    /// How much the VMs on the source and on the target waited before, if both were measured.
    pub wait_before: Option<[u32; 2]>,
    /// The measured gain.
    pub actual_gain: Option<i32>,
    /// The result.
    pub outcome: MoveOutcome,
}

keywords! {
    /// What a migration of a rebalance is for.
    pub enum MoveReason {
        /// vCPUs on the source wait for a CPU.
        CpuWait = "cpu-wait",
        /// The source is short of memory.
        MemoryPressure = "memory-pressure",
        /// The VM violates a placement rule.
        Rule = "rule",
        /// The VMs of a failed node could not all restart (N+1).
        FailoverCapacity = "failover-capacity",
        /// The source is emptied so that it can be powered off.
        Pack = "pack",
        /// A stopped VM needs capacity on the source.
        MakeRoom = "make-room",
    }
}

/// The result of a migration of a rebalance.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MoveOutcome {
    /// It has not finished.
    Pending,
    /// The VM has migrated.
    Migrated,
    /// It failed, or was no longer possible, for this reason. It is not retried.
    Failed(String),
}

impl MoveOutcome {
    /// A failure, with a reason that is safe to store and to print.
    #[must_use]
    pub fn failed(reason: &str) -> Self {
        let end = reason.floor_char_boundary(super::limits::MAX_MOVE_DETAIL_BYTES);
        Self::Failed(reason[..end].replace(char::is_control, " "))
    }
}

/// Commands about rebalances. They require feature level 3.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum RebalanceCommand {
    /// Start a rebalance. Only one can be unfinished at a time.
    Start {
        /// Its ID.
        id: RebalanceId,
        /// See [`Rebalance::automatic`]. If so, the cluster's settings must allow it.
        automatic: bool,
        /// Its migrations.
        moves: Vec<RebalanceMove>,
    },
    /// Start no more migrations until it is resumed.
    Pause(RebalanceId),
    /// Undo a pause.
    Resume(RebalanceId),
    /// Start no more migrations.
    Abort(RebalanceId),
    /// From the leader: these VMs cannot migrate as planned, each with the reason.
    Skip(RebalanceId, Vec<(GuestId, String)>),
    /// From the leader: the measured gain of each VM's migration.
    RecordGains(RebalanceId, Vec<(GuestId, i32)>),
}
record!(RebalanceCommand, Kind::RebalanceCommand, version = 1);
