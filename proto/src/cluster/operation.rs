//! Drains. The names date from when they were the only operations; see [`OperationRecord`](super::OperationRecord).

use rkyv::{Archive, Deserialize, Serialize};

use super::Meta;
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{GuestId, NodeId, OperationId, Timestamp, VolumeId};
use crate::record;
use crate::record::Kind;

/// A long-running operation.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Its id.
    pub id: OperationId,
    /// Name, age.
    pub meta: Meta,
    /// The kind of operation.
    pub kind: OperationKind,
    /// The state of the operation.
    pub state: OperationState,
    /// The first few guests that block the operation, each with the reason.
    pub blockers: Vec<Blocker>,
    /// Whether the drain also migrates the local volumes of stopped VMs.
    #[rkyv(with = Required<{ field::name("op.stopped") }, 3>)]
    pub stopped_vms: bool,
    /// Whether the drain moves all replicas to other nodes, and completes only then.
    #[rkyv(with = Required<{ field::name("op.replicas") }, 3>)]
    pub move_replicas: bool,
    /// The first few volumes whose replicas cannot move.
    #[rkyv(with = Required<{ field::name("op.volumes") }, 3>)]
    pub volume_blockers: Vec<VolumeBlocker>,
    /// If set, the VMs that cannot migrate are shut down, with this grace period.
    #[rkyv(with = Required<{ field::name("op.stop") }, 4>)]
    pub stop_blocked_s: Option<u32>,
}
record!(Operation, Kind::Operation, version = 1);

/// The kind of an operation.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// All guests are migrated away from a node. None is stopped unless an operator asks for that.
    Drain {
        /// The node.
        node: NodeId,
    },
}

/// The state of an operation.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum OperationState {
    /// The operation is under way.
    Running,
    /// The operation begins nothing new until it is resumed.
    Paused,
    /// The operation has completed.
    Done {
        /// When it completed.
        at: Timestamp,
    },
    /// The operation was aborted.
    Aborted {
        /// When it was aborted.
        at: Timestamp,
        /// The reason, for people.
        reason: String,
    },
}

impl OperationState {
    /// Whether the operation has ended.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        matches!(self, Self::Done { .. } | Self::Aborted { .. })
    }
}

/// A guest that blocks an operation.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Blocker {
    /// The guest.
    pub guest: GuestId,
    /// The reason, and how to fix it.
    pub error: CodedError,
}

/// A volume that blocks an operation.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct VolumeBlocker {
    /// The volume.
    pub volume: VolumeId,
    /// The reason, and how to fix it.
    pub error: CodedError,
}
