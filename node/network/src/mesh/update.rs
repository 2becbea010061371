//! The difference between two [`Places`]. In a large cluster, sending all of them would delay each migration's handover.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;

use godwit_proto::id::NodeId;
use serde::{Deserialize, Serialize};

use super::frame::Mac;
use super::{Holds, Networks, Placed, Places};
use crate::Range;

/// Turns one [`Places`] into another.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PlacesUpdate {
    range: Range,
    here: BTreeSet<NodeId>,
    /// `None` if unchanged.
    nodes: Option<BTreeMap<NodeId, Ipv4Addr>>,
    /// `None` if unchanged.
    holds: Option<Box<Holds>>,
    /// `None` if unchanged.
    #[serde(default)]
    networks: Option<Box<Networks>>,
    changed: Vec<Placed>,
    /// `None` if `changed` has all VMs.
    removed: Option<Vec<Mac>>,
}

impl Places {
    /// All VMs of the network.
    pub fn guests(&self) -> impl Iterator<Item = &Placed> {
        self.guests.values()
    }

    /// The addresses of all nodes within the range.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, Ipv4Addr> {
        &self.nodes
    }

    /// The update that leads from `known` to these places. One from the default applies to any places.
    #[must_use]
    pub fn update_from(&self, known: &Self) -> PlacesUpdate {
        let is_first = known.nodes.is_empty() && known.guests.is_empty();
        let changed = self
            .guests()
            .filter(|guest| known.guest(guest.mac) != Some(guest));
        let removed = known
            .guests
            .keys()
            .filter(|mac| !self.guests.contains_key(*mac));
        PlacesUpdate {
            range: self.range(),
            here: self.here().clone(),
            nodes: (is_first || self.nodes != known.nodes).then(|| self.nodes.clone()),
            holds: (is_first || self.holds != known.holds).then(|| Box::new(self.holds.clone())),
            networks: (is_first || self.networks != known.networks)
                .then(|| Box::new(self.networks.clone())),
            changed: changed.cloned().collect(),
            removed: (!is_first).then(|| removed.copied().collect()),
        }
    }

    pub(crate) fn updated(&self, update: PlacesUpdate) -> Self {
        let mut guests = HashMap::new();
        if let Some(removed) = update.removed {
            guests.clone_from(&self.guests);
            for mac in removed {
                guests.remove(&mac);
            }
        }
        guests.extend(update.changed.into_iter().map(|guest| (guest.mac, guest)));
        let nodes = update.nodes.unwrap_or_else(|| self.nodes.clone());
        Self::new(
            update.range,
            update.here,
            nodes,
            guests.into_values().collect(),
        )
        .with_networks(
            update
                .networks
                .map_or_else(|| self.networks.clone(), |networks| *networks),
        )
        .with_holds(
            update
                .holds
                .map_or_else(|| self.holds.clone(), |holds| *holds),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::super::forwarding::tests::{id, places};
    use super::*;

    #[test]
    fn an_update_has_only_the_difference_unless_it_is_the_first() {
        let old = places(1);
        let mut guests: Vec<_> = old.guests().skip(1).cloned().collect();
        guests[0].next = Some(id(9));
        let new = Places::new(old.range(), old.here().clone(), old.nodes().clone(), guests);
        for (known, changed) in [(&old, 1), (&Places::default(), 2)] {
            let update = new.update_from(known);
            assert_eq!(update.changed.len(), changed);
            let json = serde_json::to_vec(&update).unwrap();
            assert_eq!(old.updated(serde_json::from_slice(&json).unwrap()), new);
        }
    }
}
