//! Keeps a VM apart from the nodes whose tap filters do not know its last change (FWD-08).

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use godwit_proto::id::NodeId;
use serde::{Deserialize, Serialize};

/// When an address last changed, by a counter of this node. Every node knows change 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// When its VM got it.
    pub owner: u64,
    /// The same, or when that VM's labels or security groups changed later.
    pub policy: u64,
}

/// Which changes each node's filters know. The default holds nothing back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holds {
    /// The changes of each address.
    pub changes: BTreeMap<Ipv4Addr, Changed>,
    /// The last change that each node has confirmed.
    pub confirmed: BTreeMap<NodeId, u64>,
    /// The nodes that are being asked.
    pub asked: BTreeSet<NodeId>,
    /// The nodes that did not confirm in time.
    pub overdue: BTreeSet<NodeId>,
}

impl Holds {
    /// Whether `node` has confirmed this change.
    #[must_use]
    pub fn knows(&self, node: NodeId, change: u64) -> bool {
        change <= self.confirmed.get(&node).copied().unwrap_or(0)
    }

    /// Whether frames from or to `address` must not be exchanged with `node`.
    #[must_use]
    pub fn blocks(&self, node: NodeId, address: Ipv4Addr) -> bool {
        self.changes.get(&address).is_some_and(|changed| {
            // Editing a group must not interrupt traffic between healthy nodes.
            let has_time = self.asked.contains(&node) && !self.overdue.contains(&node);
            !self.knows(
                node,
                if has_time {
                    changed.owner
                } else {
                    changed.policy
                },
            )
        })
    }
}
