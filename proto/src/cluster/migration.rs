//! Migrations of guests.

use rkyv::{Archive, Deserialize, Serialize};

use super::Meta;
use crate::codes::CodedError;
use crate::field::{self, Required};
use crate::id::{Epoch, GuestId, MigrationId, NodeId, OperationId, Timestamp};
use crate::migrate::Terms;
use crate::record;
use crate::record::Kind;

/// An attempt to move a guest to another node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// Its id.
    pub id: MigrationId,
    /// Name (that of the guest and a number), age.
    pub meta: Meta,
    /// The guest.
    pub guest: GuestId,
    /// The node that the guest comes from.
    pub source: NodeId,
    /// The epoch under which the source owns the guest.
    pub epoch: Epoch,
    /// The node that the guest goes to.
    pub target: NodeId,
    /// The epoch under which the target will own the guest.
    pub successor: Epoch,
    /// SHA-256 of the target's certificate; the source accepts no other.
    pub target_certificate: [u8; 32],
    /// The token with which the source reaches the guest process at the target: addresses, a
    /// fingerprint and a secret that is valid once. Present from the time the target is ready until
    /// the migration ends.
    pub token: Option<String>,
    /// The reason for the migration.
    pub reason: MigrationReason,
    /// The user or component that asked for the migration, as in [`Event`](super::Event).
    pub asked_by: String,
    /// The options.
    pub terms: Terms,
    /// The phase of the migration.
    pub phase: MigrationPhase,
    /// The receipt as JSON, if there is one.
    pub receipt: Option<String>,
    /// Whether the guest runs at the target and may still need memory from the source.
    pub memory_follows: bool,
    /// Whether the VM is stopped, and only its local volumes migrate. The VM has no owner, neither epoch is ever used, and
    /// no handover window opens. The token only records that the target has begun its one attempt.
    #[rkyv(with = Required<{ field::name("migration.cold") }, 3>)]
    pub offline: bool,
}
record!(Migration, Kind::Migration, version = 1);

impl Migration {
    /// Whether the VM moves to a new process on its own node, which takes over its memory. That is how a running VM is
    /// upgraded.
    #[must_use]
    pub fn is_in_place(&self) -> bool {
        self.source == self.target
    }
}

/// The reason for a migration.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MigrationReason {
    /// A user asked for the migration.
    Asked,
    /// The guest's node is being drained.
    Drain(OperationId),
    /// The cluster balances the load of its nodes.
    Rebalance,
}

/// The phase of a migration.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MigrationPhase {
    /// The target prepares, and memory is copied. The target cannot run the guest yet.
    Prepared,
    /// The guest may be handed over at any time.
    WindowOpen,
    /// The guest runs at the target.
    Completed {
        /// When that was committed.
        at: Timestamp,
    },
    /// The migration ended without a handover.
    Aborted {
        /// When that was committed.
        at: Timestamp,
        /// The error that ended it.
        error: CodedError,
    },
}

impl MigrationPhase {
    /// Whether the migration has ended.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        matches!(self, Self::Completed { .. } | Self::Aborted { .. })
    }
}
