//! The nodes that could take a VM, for plans that choose among them by their own criteria.

use godwit_proto::cluster::{PlacementRule, RuleKind};
use godwit_proto::id::NodeId;

use super::choose::{follows, has_room, others};
use super::demand::Demand;
use super::inventory::Inventory;
use super::set::NodeSet;

/// The result of [`Scheduler::candidates`](super::Scheduler::candidates).
pub(crate) struct Candidates<'a> {
    pub(super) inventory: &'a Inventory,
    pub(super) demand: &'a Demand<'a>,
    pub(super) suitable: &'a NodeSet,
}

impl Candidates<'_> {
    /// The nodes that meet all requirements other than free capacity and free space.
    pub(crate) fn suitable(&self) -> impl Iterator<Item = NodeId> {
        self.suitable.iter().map(|slot| self.inventory.id(slot))
    }

    /// The nodes whose replicas spare the VM's migration a copy of its disks.
    pub(crate) fn with_replicas(&self) -> impl Iterator<Item = NodeId> {
        self.demand
            .favored
            .iter()
            .map(|slot| self.inventory.id(*slot))
    }

    /// Whether `node` can take the VM now.
    pub(crate) fn fits(&self, node: NodeId) -> bool {
        let Self {
            inventory, demand, ..
        } = self;
        inventory
            .slot(node)
            .is_some_and(|slot| self.suitable.contains(slot) && has_room(inventory, demand, slot))
            && inventory.space.shortages(&demand.copied, node).is_empty()
    }
}

impl Demand<'_> {
    /// The rules, required or preferred, that the VM violates on `node`.
    pub(crate) fn violated<'a>(
        &'a self,
        inventory: &'a Inventory,
        node: NodeId,
    ) -> impl Iterator<Item = &'a PlacementRule> {
        let slot = inventory.slot(node);
        let rules = self.rules.iter().filter_map(|id| inventory.rules.get(*id));
        rules
            .filter(move |rule| slot.is_some_and(|slot| !follows(inventory, rule, self, slot)))
            .map(|rule| &rule.rule)
    }

    /// Whether an affinity rule keeps the VM together with others on `node`. Leaving could violate it for one of those.
    pub(crate) fn has_companions(&self, inventory: &Inventory, node: NodeId) -> bool {
        let mut rules = self.rules.iter().filter_map(|id| inventory.rules.get(*id));
        inventory.slot(node).is_some_and(|slot| {
            rules.any(|rule| {
                matches!(rule.rule.kind, RuleKind::Affinity(_))
                    && others(rule, self) > 0
                    && follows(inventory, rule, self, slot)
            })
        })
    }
}
