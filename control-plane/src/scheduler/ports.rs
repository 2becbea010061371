//! The ports that VMs publish on each node. A node forwards a port to only one VM.

use std::collections::BTreeMap;

use godwit_proto::cluster::{Guest, PortHost, Protocol};
use godwit_proto::id::NodeId;

use super::demand::Demand;
use super::set::Slot;

/// A port of a node.
pub(super) type Port = (Protocol, u16);

/// The ports that `guest` publishes on all addresses of its node, each once. Of a range only the ends count, which keeps
/// placement cheap; the node reports any other conflict.
pub(crate) fn host_ports(guest: &Guest) -> Vec<Port> {
    let published = guest
        .port_mappings()
        .filter(|port| port.host == PortHost::NODE);
    let mut ports: Vec<Port> = published
        .flat_map(|port| [port.first, port.last].map(|number| (port.protocol, number)))
        .collect();
    ports.sort_unstable();
    ports.dedup();
    ports
}

/// For each port, how many VMs publish it on each node. Earlier versions placed several on one node.
#[derive(Clone, Debug, Default)]
pub(super) struct Ports(BTreeMap<Port, BTreeMap<Slot, usize>>);

impl Ports {
    pub(super) fn add(&mut self, guest: &Guest, slot: Slot) {
        for port in host_ports(guest) {
            *self.0.entry(port).or_default().entry(slot).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, guest: &Guest, slot: Slot) {
        for port in host_ports(guest) {
            let nodes = self.0.entry(port).or_default();
            if let Some(count @ 2..) = nodes.remove(&slot) {
                nodes.insert(slot, count - 1);
            }
            if nodes.is_empty() {
                self.0.remove(&port);
            }
        }
    }

    /// The nodes on which another VM publishes a port of `demand`, with that port.
    pub(super) fn conflicts<'a>(
        &'a self,
        demand: &'a Demand<'_>,
    ) -> impl Iterator<Item = (Slot, Port)> + 'a {
        demand.ports.iter().flat_map(move |port| {
            let nodes = self.0.get(port).into_iter().flatten();
            let others =
                nodes.filter(|(slot, count)| **count > usize::from(demand.present.contains(slot)));
            others.map(|(slot, _)| (*slot, *port))
        })
    }

    pub(super) fn describe(&self, id: impl Fn(Slot) -> NodeId) -> Vec<String> {
        let lines = self.0.iter().map(|(port, nodes)| {
            let nodes: BTreeMap<_, _> = nodes
                .iter()
                .map(|(slot, count)| (id(*slot), count))
                .collect();
            format!("port {port:?}: {nodes:?}")
        });
        lines.collect()
    }
}
