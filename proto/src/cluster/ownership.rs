//! The ownership of guests.
//!
//! ```text
//!            Start: epoch+1                  Prepare: epoch+1 reserved
//!  Nobody ------------------> Node(n, e) ------------------------------> Moving(n, e -> m, e+1)
//!     ^                        ^  |  ^                                     |  window closed
//!     |  reported stopped      |  |  |   SourceKept, TargetGone: n, e      |  OpenWindow
//!     '------------------------+--'  '-------------------------------------+  window open
//!                              |        Complete, SourceGone: m, e+1       |
//!                              |        TargetNeverRan: n, a fresh epoch   |
//!                              '-------------------------------------------'
//!     after every lease that could prove an owner has lapsed: Failover to a node, a fresh epoch
//! ```
//!
//! An epoch that was assigned or reserved is never assigned again.

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{Epoch, MigrationId, NodeId};

/// The ownership of a guest, and the highest epoch that was ever assigned for it.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ownership {
    /// The highest epoch that was assigned or reserved.
    pub highest: Epoch,
    /// The current owner.
    pub owner: Owner,
    /// The epoch under which the owner relinquished a copy of the guest, if the guest has not run
    /// anywhere since. That copy may continue under the owner's new epoch; any other copy with an
    /// earlier epoch is stale.
    pub revives: Option<Epoch>,
    /// The guest was taken from a lost node, and the new owner has not yet reported that it runs. The
    /// lost node may still run the guest under its disk lease.
    pub lingers: bool,
}

/// The owner of a guest.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// No node may run the guest.
    Nobody,
    /// One node owns the guest.
    Node {
        /// The node.
        node: NodeId,
        /// The epoch of its ownership.
        epoch: Epoch,
    },
    /// The owner is migrating the guest to another node.
    Moving(Handoff),
}

/// The two ends of a migration, with their epochs.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handoff {
    /// The migration.
    pub migration: MigrationId,
    /// The node that owns the guest until it relinquishes it.
    pub source: NodeId,
    /// The epoch of the source.
    pub epoch: Epoch,
    /// The node that owns the guest after that.
    pub target: NodeId,
    /// The epoch of the target.
    pub successor: Epoch,
    /// Whether the guest may be handed over yet.
    pub window: Window,
}

impl Handoff {
    /// See [`Migration::is_in_place`](super::Migration::is_in_place).
    #[must_use]
    pub fn is_in_place(&self) -> bool {
        self.source == self.target
    }
}

/// Whether a guest may be handed over.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Window {
    /// The guest may not be handed over yet: the target cannot have run it.
    Closed,
    /// The guest may be handed over at any time: either node may run it.
    Open,
}

impl Ownership {
    /// The ownership of a guest that never ran.
    pub const NEW: Self = Self {
        highest: Epoch::new(0),
        owner: Owner::Nobody,
        revives: None,
        lingers: false,
    };

    /// The nodes that may run the guest now: none, one, or both ends of a migration whose window is
    /// open.
    pub fn runners(&self) -> impl Iterator<Item = (NodeId, Epoch)> + use<> {
        let (first, second) = match self.owner {
            Owner::Nobody => (None, None),
            Owner::Node { node, epoch } => (Some((node, epoch)), None),
            Owner::Moving(handoff) => (
                Some((handoff.source, handoff.epoch)),
                match handoff.window {
                    Window::Closed => None,
                    Window::Open => Some((handoff.target, handoff.successor)),
                },
            ),
        };
        first.into_iter().chain(second)
    }

    /// The nodes that reserve memory and processors for the guest: its owner, and the target of its
    /// migration if that is another node.
    pub fn hosts(&self) -> impl Iterator<Item = NodeId> + use<> {
        let (first, second) = match self.owner {
            Owner::Nobody => (None, None),
            Owner::Node { node, .. } => (Some(node), None),
            Owner::Moving(handoff) => (
                Some(handoff.source),
                (!handoff.is_in_place()).then_some(handoff.target),
            ),
        };
        first.into_iter().chain(second)
    }
}
