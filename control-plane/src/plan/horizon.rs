//! Where the replicas of a VM would be when its node is lost, for the simulations of [`node_loss`](super::node_loss).

use godwit_proto::cluster::Guest;
use godwit_proto::id::NodeId;

use crate::scheduler::{Demand, Inventory, bindings};
use crate::state::State;

/// The time of a simulated loss. The default is now.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Horizon {
    /// Whether missing replicas have been added and resynced, and drained nodes have been stopped.
    pub(super) is_settled: bool,
    /// A node that has been drained and stopped.
    pub(super) drained: Option<NodeId>,
    /// Whether the replicas of `drained` have been replaced.
    pub(super) moves_replicas: bool,
}

impl Horizon {
    /// Restricts `demand` to the nodes that would have the VM's volumes after the loss of its node. `None` if the VM would
    /// wait for that node whatever the capacity.
    pub(super) fn restrict<'a>(
        self,
        state: &State,
        inventory: &Inventory,
        guest: &Guest,
        lost: NodeId,
        mut demand: Demand<'a>,
    ) -> Option<Demand<'a>> {
        let is_stopped =
            |node| self.drained == Some(node) || self.is_settled && state.is_drained(node);
        let is_replaced = |node| {
            !state.holds_lease(node)
                || state.drain_moving_replicas(node).is_some()
                || self.moves_replicas && self.drained == Some(node)
        };
        let mut bound = Vec::new();
        for mut binding in bindings(state, guest) {
            let volume = state.volume(binding.volume)?;
            let replication = volume.replication.as_deref()?;
            if self.is_settled {
                let lasting = replication
                    .replicas
                    .iter()
                    .filter(|one| !one.is_retiring && !is_replaced(one.node));
                binding.nodes = lasting.map(|replica| replica.node).collect();
            }
            // A migration to a node without a replica takes the primary along.
            let has_moved = replication
                .on(lost)
                .is_none_or(|replica| replica.replaces.is_some());
            binding
                .nodes
                .retain(|node| *node != lost && !(has_moved && volume.node == Some(*node)));
            // A VM that is about to get failover does not have its second replica in `wanted` yet.
            if self.is_settled && binding.nodes.len() + 1 < replication.wanted.max(2).into() {
                demand.require_pool(replication.pool);
                continue;
            }
            binding
                .nodes
                .retain(|node| state.holds_lease(*node) && !is_stopped(*node));
            bound.push(binding);
        }
        if self.is_settled {
            // The planner brings the volumes of a VM together on the nodes of the first one in this order.
            bound.sort_by_key(|one| {
                let volume = state.volume(one.volume);
                volume.map(|found| {
                    (
                        found.mirrored().map(|found| found.wanted),
                        std::cmp::Reverse(found.size_bytes),
                        found.id,
                    )
                })
            });
            bound.truncate(1);
        }
        demand.bind_for_failover(state, inventory, bound);
        (self.is_settled || !demand.is_stranded()).then_some(demand)
    }
}
