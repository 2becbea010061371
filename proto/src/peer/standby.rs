//! What the ends of a broken checkpoint stream ask other nodes (SBY-14).

use rkyv::{Archive, Deserialize, Serialize};

use crate::id::{Epoch, GuestId, NodeId};

/// A question of a primary's or a standby's node.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyQuery {
    /// Which of these nodes the receiver reaches better.
    Links {
        /// The primary's node.
        primary: NodeId,
        /// The standby's node.
        standby: NodeId,
    },
    /// Whether the receiver's process of this VM, with this epoch, wants to keep the VM.
    Primary(GuestId, Epoch),
}

/// The response to a [`StandbyQuery`].
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum StandbyFinding {
    /// The primary's node is better connected.
    PrimaryBetter,
    /// Both nodes are about as well connected.
    Equal,
    /// The standby's node is better connected.
    StandbyBetter,
    /// The primary has exited, or has given the VM up.
    PrimaryGone,
    /// The primary has noticed the broken stream, and waits for the removal of its standby.
    PrimaryContinues,
}
