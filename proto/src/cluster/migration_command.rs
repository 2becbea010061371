//! The commands about migrations.

use rkyv::{Archive, Deserialize, Serialize};

use super::{MigrationReason, NewSize};
use crate::codes::CodedError;
use crate::id::{Epoch, GuestId, MigrationId, NodeId, Revision};
use crate::migrate::Terms;
use crate::record;
use crate::record::Kind;

/// Commands about migrations.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MigrationCommand {
    /// Begin a migration and reserve the target's epoch.
    Prepare {
        /// The id of the new migration.
        migration: MigrationId,
        /// The guest.
        guest: GuestId,
        /// The target, chosen by the scheduler; the state machine checks it again.
        target: NodeId,
        /// The reason for the migration.
        reason: MigrationReason,
        /// The options.
        terms: Terms,
        /// The revision of the guest that the author read.
        expected: Option<Revision>,
    },
    /// Allow the source to hand the guest over at any time.
    OpenWindow {
        /// The migration.
        migration: MigrationId,
    },
    /// The source has no more memory that the guest needs.
    MemoryArrived {
        /// The migration.
        migration: MigrationId,
    },
    /// The guest runs at the target.
    Complete {
        /// The migration.
        migration: MigrationId,
        /// The epoch under which the target runs it.
        epoch: Epoch,
        /// The receipt as JSON, if there is one.
        receipt: Option<String>,
    },
    /// End the migration without a handover.
    Abort {
        /// The migration.
        migration: MigrationId,
        /// The reason why this is safe.
        cause: AbortCause,
        /// The error that ended the migration.
        error: CodedError,
    },
    /// The target is ready to receive the guest.
    TargetReady {
        /// The migration.
        migration: MigrationId,
        /// The token with which the source reaches the target, see
        /// [`Migration::token`](super::Migration::token).
        token: String,
    },
    /// Store the source's receipt of a migration that has ended without one.
    NoteReceipt {
        /// The migration.
        migration: MigrationId,
        /// The receipt as JSON.
        receipt: String,
    },
    /// As [`MigrationCommand::Prepare`], for a guest with volumes that only its node has: their content moves with the
    /// guest.
    PrepareWithVolumes {
        /// The id of the new migration.
        migration: MigrationId,
        /// The guest.
        guest: GuestId,
        /// The target, chosen by the scheduler; the state machine checks it again.
        target: NodeId,
        /// The reason for the migration.
        reason: MigrationReason,
        /// The options.
        terms: Terms,
        /// The revision of the guest that the author read.
        expected: Option<Revision>,
    },
    /// Begin an [offline](super::Migration::offline) migration. Requires feature level 3.
    PrepareOffline {
        /// The ID of the new migration.
        migration: MigrationId,
        /// The VM, which must have no owner.
        guest: GuestId,
        /// The target, chosen by the scheduler; the state machine checks it again.
        target: NodeId,
        /// The reason for the migration.
        reason: MigrationReason,
        /// The options. Only the bandwidth limit and the timeout apply.
        terms: Terms,
        /// The revision of the VM that the author read.
        expected: Option<Revision>,
    },
    /// Begin an [in-place](super::Migration::is_in_place) migration. Requires feature level 3.
    PrepareInPlace {
        /// The ID of the new migration.
        migration: MigrationId,
        /// The VM.
        guest: GuestId,
    },
    /// Begin a live migration, after which the cluster resizes the VM. Requires feature level 4.
    PrepareWithSize {
        /// The ID of the new migration.
        migration: MigrationId,
        /// The VM.
        guest: GuestId,
        /// The target, which must have capacity for the new size.
        target: NodeId,
        /// The options.
        terms: Box<Terms>,
        /// The new size.
        size: NewSize,
        /// Whether the new size may use the capacity that is reserved for failover.
        use_reserve: bool,
        /// The revision of the VM that the author read.
        expected: Option<Revision>,
    },
}
record!(MigrationCommand, Kind::MigrationCommand, version = 1);

impl MigrationCommand {
    /// Converts [`MigrationCommand::Prepare`] to [`MigrationCommand::PrepareOffline`]. Other commands are unchanged.
    #[must_use]
    pub fn offline(self) -> Self {
        match self {
            Self::Prepare {
                migration,
                guest,
                target,
                reason,
                terms,
                expected,
            } => Self::PrepareOffline {
                migration,
                guest,
                target,
                reason,
                terms,
                expected,
            },
            other => other,
        }
    }

    /// Makes [`MigrationCommand::Prepare`] a [`MigrationCommand::PrepareWithVolumes`]; any other command stays.
    #[must_use]
    pub fn with_volumes(self) -> Self {
        match self {
            Self::Prepare {
                migration,
                guest,
                target,
                reason,
                terms,
                expected,
            } => Self::PrepareWithVolumes {
                migration,
                guest,
                target,
                reason,
                terms,
                expected,
            },
            other => other,
        }
    }
}

/// The reason why it is safe to end a migration without a handover.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbortCause {
    /// The window was never opened.
    NotOpened,
    /// The source says that it has not relinquished the guest and will not do so in this migration.
    SourceKept,
    /// The target says that it has not run the guest and will not. The source, which relinquished
    /// the guest, may resume it under a new epoch.
    TargetNeverRan,
    /// The target says that it has no copy of the guest and will not run it under its epoch; it may
    /// have run it earlier. If the source never relinquished the guest, it continues there;
    /// otherwise the guest has ended.
    TargetGone,
    /// The source says that it relinquished or lost the guest and will not run it under its epoch.
    /// Only the target can have it.
    SourceGone,
}
