//! The nodes whose faults concern a VM (HLT-07). They are sets, so a fault on every node costs little more than none.

use godwit_proto::cluster::{Fault, Guest, Node};

use super::inventory::Inventory;
use super::set::NodeSet;
use crate::health::{self, Health};
use crate::state::State;

/// The nodes that are unfit for one VM.
#[derive(Clone, Debug, Default)]
pub(super) struct Unfit {
    pub(super) nodes: NodeSet,
    /// Those of them on which it could not even boot. The others lack a network, or lose packets.
    pub(super) unusable: NodeSet,
    faults: Vec<Fault>,
}

impl Unfit {
    pub(super) fn of(state: &State, inventory: &Inventory, guest: &Guest) -> Self {
        let mut unfit = Self::default();
        for (fault, nodes) in inventory.faults() {
            if health::excludes(state, guest, fault) {
                unfit.faults.push(fault);
                unfit.nodes.unite(nodes);
                if !matches!(fault, Fault::Network(..) | Fault::VmNetwork(..)) {
                    unfit.unusable.unite(nodes);
                }
            }
        }
        let health = Health::of(state);
        let blamed = health
            .lossy_links()
            .filter(|(node, _)| health.blamed_links(*node).is_some());
        for slot in blamed.filter_map(|(node, _)| inventory.slot(node)) {
            unfit.nodes.insert(slot);
        }
        unfit
    }

    /// Why one of the nodes is unfit.
    pub(super) fn reason(&self, state: &State, node: &Node) -> String {
        let mut faults = node.conditions.iter().map(|condition| condition.fault);
        match faults.find(|fault| self.faults.contains(fault)) {
            Some(fault) => health::summary(state, fault),
            None => "it loses packets to several nodes".into(),
        }
    }
}
