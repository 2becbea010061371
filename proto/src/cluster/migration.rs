//! Migrations of guests.

use rkyv::{Archive, Deserialize, Serialize};

use super::{Guest, GuestTemplate, Meta};
use crate::codes::CodedError;
use crate::device::Queues;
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
    /// The resize that follows, until it has succeeded.
    #[rkyv(with = Required<{ field::name("migration.resize") }, 4>)]
    pub resize: Option<Box<MigrationResize>>,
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

/// A resize of the VM on the target.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MigrationResize {
    /// It waits until all memory has arrived.
    Planned(NewSize),
    /// The target is applying it.
    Applying,
    /// It was rejected, or the target could not apply it.
    Failed(CodedError),
}

/// A change of a VM's size. `None` means unchanged.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NewSize {
    /// The number of vCPUs.
    pub vcpus: Option<u32>,
    /// The memory size.
    pub memory_bytes: Option<u64>,
    /// The queues of disks and NICs.
    pub queues: Option<Queues>,
}

impl NewSize {
    /// The VM's configuration with its pending change and this size.
    #[must_use]
    pub fn wanted(&self, guest: &Guest) -> GuestTemplate {
        let pending = guest.controls.change.as_ref();
        let latest = pending.map_or(&guest.template, |change| &change.wanted);
        GuestTemplate {
            vcpus: self.vcpus.unwrap_or(latest.vcpus),
            memory_bytes: self.memory_bytes.unwrap_or(latest.memory_bytes),
            queues: self.queues.unwrap_or(latest.queues),
            ..latest.clone()
        }
    }

    /// The VM for which the target needs capacity. It arrives with its current size, of which a part may then shrink.
    #[must_use]
    pub fn peak(&self, guest: &Guest) -> Guest {
        let (wanted, mut guest) = (self.wanted(guest), guest.clone());
        let template = &mut guest.template;
        template.vcpus = template.vcpus.max(wanted.vcpus);
        template.memory_bytes = template.memory_bytes.max(wanted.memory_bytes);
        guest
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
    /// The VM has lost its network or its storage on its node. Requires feature level 5.
    HostFault,
    /// The VM breaks a required placement rule on its node. Requires feature level 5.
    PlacementRule,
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
