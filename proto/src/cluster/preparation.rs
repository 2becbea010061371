//! The preparation of a node's drain: its VMs' disks and memory are copied ahead of time (`docs/spec/prepared-drain.md`).

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{Epoch, GuestId, MigrationId, NodeId, OperationId, Timestamp};

/// A node's latest preparation.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Preparation {
    /// The limit for all of its copies together, in bytes per second.
    pub bandwidth: u64,
    /// When its copies are released.
    pub expires: Timestamp,
    /// The roll that has begun it.
    pub roll: Option<OperationId>,
    /// The VMs, in the order in which they are copied. Empty once it has ended.
    pub vms: Vec<PreparedVm>,
    /// Why it has ended.
    pub end: Option<PreparationEnd>,
}

impl Preparation {
    /// A fifth of a 1 Gb/s link.
    pub const DEFAULT_BANDWIDTH: u64 = 24 << 20;
    /// A day.
    pub const DEFAULT_LIFETIME_S: u32 = 86_400;
    /// A week.
    pub const MAX_LIFETIME_S: u32 = 7 * Self::DEFAULT_LIFETIME_S;

    /// The entry of a VM.
    #[must_use]
    pub fn vm(&self, guest: GuestId) -> Option<&PreparedVm> {
        self.vms.iter().find(|one| one.guest == guest)
    }
}

/// Why a preparation has ended.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreparationEnd {
    /// The node was drained.
    Drained,
    /// A user has canceled it.
    Canceled,
    /// Its lifetime is over.
    Expired,
    /// Its roll has ended before it reached the node.
    RollEnded,
}

/// One VM of a preparation.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct PreparedVm {
    /// The VM.
    pub guest: GuestId,
    /// The node that gets the copies. `None` once they were given up.
    pub target: Option<NodeId>,
    /// The memory that the target retains.
    pub memory: Option<PreparedMemory>,
    /// Why the copies were given up, or why the last copy of the memory has failed. It is only shown.
    pub reason: Option<String>,
}

/// A copy of a VM's memory, whose digests the VM's process has.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreparedMemory {
    /// The copy.
    pub copy: MemoryCopy,
    /// When it was complete.
    pub at: Timestamp,
    /// Whether a repeated request has asked for a newer one, which starts from this one.
    pub is_outdated: bool,
}

/// One attempt to copy a VM's memory.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryCopy {
    /// The VM.
    pub guest: GuestId,
    /// The VM's highest epoch. A later one means a new process, or a migration that uses up the digests.
    pub epoch: Epoch,
    /// Random for each attempt, so that the digests of one never describe the memory of another.
    pub id: MigrationId,
}

/// A change of a node's preparation. Requires feature level 5.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PreparationChange {
    /// Begin it, or repeat it with a new plan. The copies of VMs that keep their target are reused.
    Start {
        /// See [`Preparation::bandwidth`].
        bandwidth: u64,
        /// The time until it expires.
        lifetime_s: u32,
        /// See [`Preparation::roll`].
        roll: Option<OperationId>,
        /// Each VM with its target.
        moves: Vec<(GuestId, NodeId)>,
    },
    /// From the leader: end it, if it still [expires](Preparation::expires) at this time.
    Expire(Timestamp),
    /// From a target: it retains this copy.
    MemoryCopied(NodeId, MemoryCopy),
    /// From a target: it no longer has this copy.
    MemoryLost(NodeId, MemoryCopy),
    /// From the node itself: a copy has failed for this reason, and will be retried.
    MemoryFailed(MemoryCopy, String),
}
