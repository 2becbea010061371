//! Ports that two VMs on one node publish. Placement avoids that, but a label can be added later.

use godwit_proto::cluster::Guest;

use crate::scheduler::host_ports;
use crate::state::State;

/// A sentence for each port of `guest` that another VM on its node publishes too.
pub(super) fn taken(state: &State, guest: &Guest) -> Vec<String> {
    let own = host_ports(guest);
    let nodes = guest.ownership.hosts().filter(|_| !own.is_empty());
    let others = nodes.flat_map(|node| state.guests_on(node));
    let mut sentences = Vec::new();
    for other in others.filter(|other| other.id != guest.id) {
        for (protocol, port) in host_ports(other)
            .into_iter()
            .filter(|port| own.contains(port))
        {
            sentences.push(format!(
                "VM {} publishes port {port}/{} on the same node, which forwards it only to the older VM; publish another \
                 port, or migrate one of them",
                other.meta.name,
                protocol.name()
            ));
        }
    }
    sentences
}
